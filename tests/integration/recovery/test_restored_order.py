"""Recovery keeps restored rows apart from the transactions that reuse their txids."""

import pytest

from tests.integration.sources.polling.relays import insert
from tests.relays.to_file import FileRelay
from tests.servers.postgres import connect
from tests.waiting import eventually

pytestmark = [pytest.mark.postgres, pytest.mark.slow]

AS_IF_RESTORED = """
INSERT INTO outbox (aggregatetype, aggregateid, type, txid)
SELECT 'order', '1', type, (pg_current_xact_id()::text::int8 + 500)::text::xid8
  FROM unnest('{first,second,third}'::text[]) AS type
RETURNING id::text
"""
UPDATES = "SELECT pg_stat_get_tuples_updated('outbox'::regclass)"


async def insert_in_transaction(connection, txid):
    current = 0
    while current < txid:
        async with connection.transaction():
            cursor = await connection.execute("SELECT txid_current()")
            current = (await cursor.fetchone())["txid_current"]
            ids = await insert(connection) if current >= txid else []
    assert current == txid
    return ids


@pytest.mark.parametrize(
    ("updated", "tracks_commits"), [("type = 'second'", "off"), ("true", "on")]
)
async def test_resnapshot_keeps_restored_rows_in_order_after_they_are_updated(
    private_postgres, source_of, tmp_path, updated, tracks_commits
):
    server = private_postgres("18", settings={"track_commit_timestamp": tracks_commits})
    source = await source_of("18", server=server)
    shop = FileRelay(source=source, path=tmp_path / "events")
    await shop.succeeds("init", "--yes")
    await shop.run_once(1)
    await source.drop_slot()
    ids = [row["id"] for row in await source.fetch(AS_IF_RESTORED)]
    await shop.succeeds("resnapshot", "--all", "--yes")

    await source.drop_slot()
    ids.append(await source.insert_event())
    reused = await source.value("SELECT max(txid::text::int8) FROM outbox")
    async with await connect(source.dsn) as connection:
        ids += await insert_in_transaction(connection, reused)
    async with await connect(source.dsn) as migration:
        await migration.execute(f"UPDATE outbox SET type = 'new' WHERE {updated}")
    await eventually(lambda: source.value(UPDATES))
    # Without their records, the restored rows are published again.
    shop.path.write_text("")
    await shop.succeeds("resnapshot", "--all", "--yes")

    assert shop.ids()[1:] == ids
