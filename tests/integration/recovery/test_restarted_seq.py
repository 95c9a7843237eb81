"""Recovery keeps commit order when the numbering of ``seq`` starts again."""

import pytest

from tests.integration.recovery.test_compacted_migrations import COPY, CREATE, SWAP
from tests.integration.recovery.test_outcomes import RANDOM, TABLE
from tests.relays.to_file import FileRelay
from tests.servers.postgres import connect

pytestmark = pytest.mark.postgres

INSERT = """
INSERT INTO outbox (aggregatetype, aggregateid, type) VALUES ('order', 'k', 'set')
RETURNING id::text
"""
ROWS = ["insert"] * 4
CONTINUE = "SELECT setval(pg_get_serial_sequence('outbox', 'seq'), 1000)"
HISTORIES = {
    "restart": ["ALTER TABLE outbox ALTER seq RESTART"],
    "rebuild": [CREATE + COPY + SWAP],
    "rebuild in steps": [CREATE, *ROWS, COPY + SWAP],
    "new numbers overtake": [CREATE + COPY + SWAP, *ROWS, *ROWS],
    "late setval": [CREATE + COPY + SWAP, *ROWS, CONTINUE],
    "savepoints": [CREATE + COPY + SWAP, "savepoint", "savepoint"],
    "open transaction": ["begin", CREATE + COPY + SWAP, "commit"],
}


async def insert(connection):
    return (await (await connection.execute(INSERT)).fetchone())["id"]


@pytest.mark.parametrize("history", HISTORIES)
async def test_rows_are_recovered_in_commit_order(source_of, tmp_path, history):
    source = await source_of("18")
    await source.create_outbox(TABLE.format(RANDOM))
    relay, ids = FileRelay(source=source, path=tmp_path / "events.jsonl"), []
    async with await connect(source.dsn) as app, await connect(source.dsn) as slow:
        for step in [*ROWS, *HISTORIES[history], *ROWS]:
            if step == "insert":
                ids.append(await insert(app))
            elif step == "savepoint":
                async with app.transaction(), app.transaction():
                    ids.append(await insert(app))
            elif step == "begin":
                await slow.execute("BEGIN; SELECT pg_current_xact_id()")
            elif step == "commit":
                ids.append(await insert(slow))
                await slow.execute("COMMIT")
            else:
                await app.execute(step)

    await relay.succeeds("replay", "--since", "1970-01-01", "--yes")

    assert relay.ids() == ids
