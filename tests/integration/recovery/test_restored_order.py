"""Recovery keeps restored rows apart from the transactions that reuse their txids."""

import pytest

from tests.integration.sources.polling.relays import insert
from tests.relays.to_file import FileRelay
from tests.servers.postgres import connect

pytestmark = pytest.mark.postgres

AS_IF_RESTORED = """
INSERT INTO outbox (aggregatetype, aggregateid, type, txid)
VALUES ('order', '1', 'created', (pg_current_xact_id()::text::int8 + 500)::text::xid8)
RETURNING id::text
"""


async def insert_in_transaction(connection, txid):
    current = 0
    while current < txid:
        async with connection.transaction():
            cursor = await connection.execute("SELECT txid_current()")
            current = (await cursor.fetchone())["txid_current"]
            ids = await insert(connection) if current >= txid else []
    assert current == txid
    return ids


async def test_updated_row_of_a_dump_keeps_its_place(
    private_postgres, source_of, tmp_path
):
    source = await source_of("18", server=private_postgres("18"))
    shop = FileRelay(source=source, path=tmp_path / "events")
    await shop.succeeds("init", "--yes")
    await shop.run_once(1)
    await source.drop_slot()
    ids = [await source.value(AS_IF_RESTORED)]
    await shop.succeeds("resnapshot", "--all", "--yes")

    await source.drop_slot()
    ids.append(await source.insert_event())
    reused = await source.value("SELECT max(txid::text::int8) FROM outbox")
    async with await connect(source.dsn) as connection:
        ids += await insert_in_transaction(connection, reused)
    await source.execute("UPDATE outbox SET type = 'migrated'")
    # Without its record, the restored row is published again.
    shop.path.write_text("")
    await shop.succeeds("resnapshot", "--all", "--yes")

    assert shop.ids()[1:] == ids
