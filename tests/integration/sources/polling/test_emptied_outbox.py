"""A job empties the outbox while the polling relay is down."""

import pytest

from tests.integration.sources.polling.relays import INSERT, initialized
from tests.servers.postgres import connect
from tests.versions import OLDEST_AND_NEWEST
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

EMIT = INSERT % ("'order'", "'1'", 0, 10)
EMIT_ONE = INSERT % ("'order'", "'1'", 0, 1)
ROLLED_BACK = f"BEGIN; {EMIT}; ROLLBACK"
IN_SAVEPOINT = f"BEGIN; SAVEPOINT s; {EMIT}; ROLLBACK TO s; COMMIT"
OTHER_ROLLBACK = "BEGIN; SELECT pg_current_xact_id(); ROLLBACK"
TRUNCATE, DELETE, ANALYZE = "TRUNCATE outbox", "DELETE FROM outbox", "ANALYZE outbox"
DELETE_NEWEST = f"{DELETE} WHERE seq > (SELECT max(seq) - 3 FROM outbox)"
KEEP_NEWEST = f"""
CREATE TEMP TABLE kept AS SELECT * FROM outbox ORDER BY seq DESC LIMIT 7;
{TRUNCATE};
INSERT INTO outbox OVERRIDING SYSTEM VALUE SELECT * FROM kept
"""

COMMON = {
    "truncate": ([EMIT, ROLLED_BACK, TRUNCATE], 10),
    "delete, analyze": ([EMIT, OTHER_ROLLBACK, DELETE, ANALYZE], 10),
    "truncate, analyze": ([EMIT, TRUNCATE, ANALYZE], 10),
    "rollback, delete, analyze": ([ROLLED_BACK, DELETE, ANALYZE], 0),
    "truncate, put back": ([KEEP_NEWEST], 0),
}
FURTHER = {
    "truncate, put some back": ([EMIT, KEEP_NEWEST], 3),
    "partial delete, analyze": ([EMIT, DELETE_NEWEST, ANALYZE], 3),
    "all polled, truncate": ([TRUNCATE, ANALYZE], 0),
    "rollback, truncate": ([ROLLED_BACK, TRUNCATE], 0),
    "savepoint, truncate, analyze": ([IN_SAVEPOINT, TRUNCATE, ANALYZE], 0),
    "rolled-back delete": ([f"BEGIN; {EMIT}; {DELETE}; ROLLBACK", ANALYZE], 0),
    "rewrite": ([EMIT, ROLLED_BACK, "VACUUM FULL outbox", ANALYZE], 0),
}
_ALL = "SELECT ARRAY(SELECT id::text FROM outbox)"
_SESSION_HAS_ENDED = "SELECT NOT EXISTS (SELECT FROM pg_stat_activity WHERE pid = %s)"

# Postgres 14 serves statistics from a file that can be half a second old.
_STATISTICS_FOLLOW = """
SELECT coalesce(pg_stat_get_snapshot_timestamp() > %s, true)
FROM pg_stat_get_tuples_inserted('outbox'::regclass)
"""


def jobs():
    for name, job in (COMMON | FURTHER).items():
        marks = [pytest.mark.slow] * (name in {*FURTHER, "truncate, analyze"})
        yield pytest.param("18", *job, id=name, marks=marks)
    for major in OLDEST_AND_NEWEST:
        for name, job in COMMON.items():
            marks = [pytest.mark.matrix]
            yield pytest.param(major, *job, id=f"{major}, {name}", marks=marks)


async def run_and_report(source, statement):
    """Run a statement in a session of its own, which reports statistics as it ends."""
    async with await connect(source.dsn) as connection:
        await connection.execute(statement)
        pid = connection.info.backend_pid
    await eventually(lambda: source.value(_SESSION_HAS_ENDED, pid))


async def run_until_compared(relay):
    """Run the relay until it has stored statistics that count all inserts so far."""
    source = relay.source
    query = "SELECT pg_stat_get_tuples_inserted('outbox'::regclass)"

    async def is_compared():
        # The position is stored along with events.
        await run_and_report(source, EMIT_ONE)
        await relay.has(*await source.value(_ALL))
        tally = relay.position().polling.tally
        return tally and tally.counters.inserted > inserted

    inserted = await source.value(query)
    async with relay.process() as process:
        await process.streaming()
        # A row that the first poll finds before it is counted would offset a lost one.
        await relay.has(*await source.value(_ALL))
        await eventually(is_compared)
        assert await process.stop() == 0


@pytest.mark.parametrize(("major", "statements", "lost"), [*jobs()])
async def test_only_committed_rows_that_no_poll_has_seen_are_reported(
    private_postgres, source_of, tmp_path, major, statements, lost
):
    # Other tests' rollbacks would count on a shared server.
    source = await source_of(major, server=private_postgres(major))
    relay = await initialized(source, tmp_path)
    await run_until_compared(relay)
    for statement in (*statements, EMIT):
        await run_and_report(source, statement)
    ended = await source.value("SELECT now()")
    await eventually(lambda: source.value(_STATISTICS_FOLLOW, ended))

    await run_until_compared(relay)

    found = relay.position().losses.deleted_rows
    assert (found.rows if found else 0) == lost
