"""Recovery keeps commit order when ``seq`` starts again, and warns of the restart."""

import pytest

from tests.integration.recovery.test_compacted_migrations import COPY, CREATE, SWAP
from tests.integration.recovery.test_outcomes import RANDOM, TABLE
from tests.relays.to_file import FileRelay
from tests.servers.postgres import connect
from tests.servers.postgres_copies import dump, restore

pytestmark = pytest.mark.postgres

INSERT = """
INSERT INTO outbox (aggregatetype, aggregateid, type) VALUES ('order', 'k', 'set')
RETURNING id::text
"""
COPY_SEQ = INSERT.replace("type)", "type, seq)").replace("'set')", "'set', 2)")
ROWS = ["insert"] * 4
CONTINUE = "SELECT setval(pg_get_serial_sequence('outbox', 'seq'), 10000)"
REBUILD = CREATE + COPY + SWAP
RESTART = "ALTER TABLE outbox ALTER seq RESTART"
REWRITE = "ALTER TABLE outbox ADD noise real DEFAULT random()"
PRUNED = "ALTER TABLE outbox ALTER seq RESTART 1000"
GRANT = "GRANT USAGE ON SEQUENCE outbox_seq_seq TO PUBLIC"
NO_TIME = "ALTER TABLE outbox ALTER created_at DROP DEFAULT"
SKEW = "ALTER TABLE outbox ALTER created_at SET DEFAULT now() - interval '1 hour'"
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
    "four restarts": [*[*ROWS, RESTART] * 4, *ROWS],
    "slow transaction after a restart": [
        *(*ROWS * 2, RESTART, "begin", *ROWS, "commit")
    ],
    "slow transaction that repeats a number": [
        *(*ROWS, "insert", RESTART, "begin", *ROWS, "commit", *ROWS)
    ],
    "lower setval": [PRUNED, *ROWS, CONTINUE.replace("10000", "1"), *ROWS],
    "missing time": [*ROWS, RESTART, *ROWS, NO_TIME, *ROWS],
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
BEYOND_LIMITS = {
    "five restarts": [*[*ROWS, RESTART] * 5, *ROWS],
    "numbers that would overflow": [f"{RESTART} {2**62}", *ROWS, REBUILD, *ROWS],
    "two restarts with one sign": [
        *(PRUNED, *ROWS, f"{RESTART} 100", *ROWS, RESTART, *ROWS)
    ],
    "slow transaction next to a restart": [*ROWS, RESTART, "begin", *ROWS, "commit"],
    "copied seq during a slow transaction": [
        *(*ROWS, GRANT, "begin", "copy", "insert", "commit")
    ],
    "only a slow transaction after the restart": [
        *(PRUNED, "begin", *ROWS, REBUILD, "commit")
    ],
    "setval to a used number": [*ROWS, CONTINUE.replace("10000", "1"), *ROWS],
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
                elif step == "copy":
                    await self._insert(app, COPY_SEQ)
                elif step == "commit":
                    await self._insert(slow)
                    await slow.execute("COMMIT")
                else:
                    await app.execute(step)

    async def _insert(self, connection, insert=INSERT):
        self.ids.append((await (await connection.execute(insert)).fetchone())["id"])


async def recovered(source, tmp_path, *, warns=True):
    """Replay all rows, check whether the command warned, and return their ids."""
    relay = FileRelay(source=source, path=tmp_path / "events.jsonl")
    output = await relay.output("replay", "--since", "1970-01-01", "--yes")
    assert ("order_approximate" in output) == warns, output
    return relay.ids()


@pytest.mark.parametrize("afterwards", [[], [REWRITE]], ids=["fresh", "rewritten"])
@pytest.mark.parametrize("history", HISTORIES | WITHOUT_RESTART)
async def test_rows_are_recovered_in_commit_order(
    source_of, tmp_path, history, afterwards
):
    source, writer = await source_of("18"), Writer()
    await source.create_outbox(TABLE.format(RANDOM))

    await writer.run(source, [*(HISTORIES | WITHOUT_RESTART)[history], *afterwards])

    assert await recovered(source, tmp_path, warns=history in HISTORIES) == writer.ids


@pytest.mark.parametrize("history", BEYOND_LIMITS)
async def test_rows_that_cannot_be_ordered_are_recovered_with_a_warning(
    source_of, tmp_path, history
):
    source, writer = await source_of("18"), Writer()
    await source.create_outbox(TABLE.format(RANDOM))

    await writer.run(source, [*BEYOND_LIMITS[history], REWRITE])

    assert sorted(await recovered(source, tmp_path)) == sorted(writer.ids)


async def test_resnapshot_warns_of_a_restart(source_of, tmp_path):
    source, writer = await source_of("18"), Writer()
    await source.create_outbox(TABLE.format(RANDOM))
    relay = FileRelay(source=source, path=tmp_path / "events.jsonl")
    await writer.run(source, HISTORIES["rebuild"])
    await source.execute("ALTER PUBLICATION walferry SET TABLE outbox")

    assert "order_approximate" in await relay.output("resnapshot", "--all", "--yes")
    assert relay.ids() == writer.ids


async def test_number_that_repeats_an_unselected_row_shows_a_restart(
    source_of, tmp_path
):
    """Neither the catalog nor the sequence's value shows this restart."""
    source, writer = await source_of("18"), Writer()
    await source.create_outbox(TABLE.format(RANDOM))
    relay = FileRelay(source=source, path=tmp_path / "events.jsonl")
    restart = CONTINUE.replace("10000", "1")
    await writer.run(source, [*ROWS * 3, restart, *ROWS, CONTINUE, *ROWS])

    output = await relay.output("replay", "--since", writer.ids[10], "--yes")

    assert "order_approximate" in output
    assert relay.ids() == writer.ids[10:]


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
        pytest.param([*ROWS * 3, REBUILD, *ROWS], [*ROWS, REWRITE], id="rewritten"),
        pytest.param([*[USE_XID] * 99, *ROWS], [*ROWS, REBUILD, *ROWS], id="after"),
        pytest.param([*[USE_XID] * 600, *ROWS], [SKEW, *ROWS * 60], id="none"),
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


async def test_many_earlier_transactions_show_a_restart(source_of, tmp_path):
    """No number repeats or exceeds the sequence, and the rewrite resets xmin."""
    source, writer = await source_of("18"), Writer()
    await source.create_outbox(TABLE.format(RANDOM))
    many = [PRUNED, *ROWS * 250]

    await writer.run(source, [*many, REBUILD, *ROWS, CONTINUE, *ROWS, REWRITE])

    assert await recovered(source, tmp_path) == writer.ids


async def test_skewed_clocks_do_not_pass_for_a_restart(source_of, tmp_path):
    source, writer = await source_of("18"), Writer()
    await source.create_outbox(TABLE.format(RANDOM))

    await writer.run(source, [*ROWS, SKEW, *ROWS * 250, REBUILD, CONTINUE, *ROWS])

    assert await recovered(source, tmp_path, warns=False) == writer.ids
