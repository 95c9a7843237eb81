"""When ``seq`` starts again, recovery warns and sorts by ``txid``."""

import pytest

from tests.integration.recovery.test_compacted_migrations import COPY, CREATE, SWAP
from tests.integration.recovery.test_outcomes import RANDOM, TABLE
from tests.relays.to_file import FileRelay
from tests.servers.postgres import connect
from tests.servers.postgres_copies import dump, restore

pytestmark = [pytest.mark.postgres, pytest.mark.slow]

INSERT = """
INSERT INTO outbox (aggregatetype, aggregateid, type) VALUES ('order', 'k', 'set')
RETURNING id::text
"""
ROWS = ["insert"] * 4
CONTINUE = "SELECT setval(pg_get_serial_sequence('outbox', 'seq'), 10000)"
REBUILD = CREATE + COPY + SWAP
RESTART = "ALTER TABLE outbox ALTER seq RESTART"
REWRITE = "ALTER TABLE outbox ADD noise real DEFAULT random()"
PRUNED = "ALTER TABLE outbox ALTER seq RESTART 1000"
GRANT = "GRANT USAGE ON SEQUENCE outbox_seq_seq TO PUBLIC"
USE_XID = "SELECT pg_current_xact_id()"
HISTORIES = {
    "restart": [*ROWS, RESTART, *ROWS],
    "rebuild": [*ROWS, REBUILD, *ROWS],
    "rebuild in steps": [*ROWS, CREATE, *ROWS, COPY + SWAP, *ROWS],
    "rebuild of a pruned table": [PRUNED, *ROWS, REBUILD, *ROWS],
    "new numbers overtake": [*ROWS, REBUILD, *ROWS * 3],
    "late setval": [*ROWS, REBUILD, *ROWS, CONTINUE, *ROWS],
    "savepoints": [*ROWS, REBUILD, "savepoint", "savepoint", *ROWS],
    "open transaction": [*ROWS, "begin", REBUILD, "commit", *ROWS],
    "copy after the rename": [
        *(PRUNED, *ROWS, CREATE + SWAP, *ROWS),
        "INSERT INTO outbox SELECT * FROM retired",
    ],
    "five restarts": [*[*ROWS, RESTART] * 5, *ROWS],
    "setval to a used number": [*ROWS, CONTINUE.replace("10000", "1"), *ROWS],
    "restart of a pruned table": [PRUNED, *ROWS, RESTART, *ROWS, CONTINUE, *ROWS],
    "large numbers": [f"{RESTART} {2**62}", *ROWS, REBUILD, *ROWS],
    "lower setval": [PRUNED, *ROWS, CONTINUE.replace("10000", "1"), *ROWS],
}
WITHOUT_RESTART = {
    "rebuild with setval": [*ROWS, REBUILD, CONTINUE, *ROWS],
    "restart that no row follows": [*ROWS, RESTART],
    "grant during a slow transaction": ["begin", GRANT, "insert", "commit"],
    "savepoint open across the rebuild of an empty table": [
        *("begin", "open savepoint", REBUILD, *ROWS, "commit", *ROWS)
    ],
    "slow transaction without a restart": ["begin", *ROWS, "commit", *ROWS],
}


class Writer:
    """Runs the steps of a history, and notes the ids in commit order."""

    def __init__(self):
        self.ids = []

    async def run(self, source, steps):
        async with await connect(source.dsn) as app, await connect(source.dsn) as slow:
            for step in steps:
                if step == "insert":
                    await self._insert(app)
                elif step == "savepoint":
                    async with app.transaction(), app.transaction():
                        await self._insert(app)
                elif step == "begin":
                    await slow.execute("BEGIN; SELECT pg_current_xact_id()")
                elif step == "open savepoint":
                    await slow.execute("SAVEPOINT s; CREATE TEMPORARY TABLE t ()")
                elif step == "commit":
                    await self._insert(slow)
                    await slow.execute("COMMIT")
                else:
                    await app.execute(step)

    async def _insert(self, connection):
        self.ids.append((await (await connection.execute(INSERT)).fetchone())["id"])


async def recovered(source, tmp_path, *, warns=True):
    """Replay all rows, check whether the command warned, and return their ids."""
    relay = FileRelay(source=source, path=tmp_path / "events.jsonl")
    output = await relay.output("replay", "--since", "1970-01-01", "--yes")
    assert ("order_approximate" in output) == warns, output
    return relay.ids()


@pytest.mark.parametrize(
    "afterwards",
    [[], pytest.param([REWRITE], marks=pytest.mark.slow)],
    ids=["fresh", "rewritten"],
)
@pytest.mark.parametrize("history", HISTORIES | WITHOUT_RESTART)
async def test_rows_are_recovered_in_commit_order(
    source_of, tmp_path, history, afterwards
):
    source, writer = await source_of("18"), Writer()
    await source.create_outbox(TABLE.format(RANDOM))

    await writer.run(source, [*(HISTORIES | WITHOUT_RESTART)[history], *afterwards])

    assert await recovered(source, tmp_path, warns=history in HISTORIES) == writer.ids


async def test_transaction_that_began_first_is_published_first_after_a_restart(
    source_of, tmp_path
):
    source, writer = await source_of("18"), Writer()
    await source.create_outbox(TABLE.format(RANDOM))

    await writer.run(source, [*ROWS, RESTART, "begin", "insert", "commit"])

    *earlier, quick, slow = writer.ids
    assert await recovered(source, tmp_path) == [*earlier, slow, quick]


async def test_resnapshot_warns_of_a_restart(source_of, tmp_path):
    source, writer = await source_of("18"), Writer()
    await source.create_outbox(TABLE.format(RANDOM))
    relay = FileRelay(source=source, path=tmp_path / "events.jsonl")
    await writer.run(source, HISTORIES["rebuild"])
    await source.execute("ALTER PUBLICATION walferry SET TABLE outbox")

    assert "order_approximate" in await relay.output("resnapshot", "--all", "--yes")
    assert relay.ids() == writer.ids


async def test_restart_before_the_selected_rows_causes_no_warning(source_of, tmp_path):
    source, writer = await source_of("18"), Writer()
    await source.create_outbox(TABLE.format(RANDOM))
    relay = FileRelay(source=source, path=tmp_path / "events.jsonl")
    await writer.run(source, HISTORIES["rebuild"])

    output = await relay.output("replay", "--since", writer.ids[-3], "--yes")

    assert "order_approximate" not in output
    assert relay.ids() == writer.ids[-3:]


@pytest.mark.parametrize(
    ("before", "after"),
    [
        pytest.param([*ROWS, REBUILD, *ROWS], ROWS, id="before"),
        pytest.param([PRUNED, *ROWS, REBUILD, *ROWS], ROWS, id="pruned"),
        pytest.param([*[USE_XID] * 99, *ROWS], [*ROWS, REBUILD, *ROWS], id="after"),
        pytest.param([*[USE_XID] * 600, *ROWS], ROWS * 60, id="none"),
    ],
)
async def test_rows_from_another_cluster_are_recovered_in_commit_order(
    source_of, private_postgres, tmp_path, before, after
):
    servers, writer = [private_postgres(), private_postgres()], Writer()
    old, new = [await source_of(server=server) for server in servers]
    await old.create_outbox(TABLE.format(RANDOM))
    # Unless `before` uses up more ids, the new cluster soon reuses those of its rows.
    await writer.run(old, [USE_XID] * 6 + before)

    restore(servers[1], new.dsn, dump(servers[0], old.dsn))
    await writer.run(new, after)

    warns = REBUILD in before + after
    assert await recovered(new, tmp_path, warns=warns) == writer.ids
