"""Tells committed inserts from rolled-back ones after an ANALYZE.

ANALYZE resets the only counter that leaves out rolled-back rows, and autovacuum runs it
within a minute of a mass deletion. Two facts can still prove that inserts committed:

- No transaction of the server has rolled back since before they were made.
- The old rows are all gone, and more rows were deleted than the tables had.

So on a server with rollbacks, a TRUNCATE or a partial DELETE goes unnoticed if an
ANALYZE follows before the relay has read the statistics. A full DELETE can too, if the
relay starts before the statistics show it.
"""

from typing import Final

from psycopg import sql

from cdc.sources.polling.queries.outbox import rows_where
lazy from cdc.sources.polling.streaming.insert_counts import Reading
lazy from cdc.sources.polling.verification.state import PollState

_MAX_LOOKUPS: Final = 1_000_000

# This covers savepoints too. The status is NULL once the server has forgotten it.
_HAS_NO_ROLLBACK: Final = sql.SQL("""
SELECT CASE WHEN next - {since} BETWEEN 0 AND {most} THEN NOT EXISTS (
           SELECT FROM (SELECT generate_series(next - 1, {since}, -1)) AS ended (xid)
            WHERE coalesce(pg_xact_status(xid::text::xid8), 'aborted') = 'aborted')
       END
  FROM (SELECT pg_snapshot_xmax(pg_current_snapshot())::text::int8) AS now (next)
""")


async def count_committed(state: PollState, before: Reading, after: Reading) -> int:
    """Return how many of the inserts between two readings certainly committed."""
    connection, earlier = state.connection, before.states[-1]
    # A rollback from before the earlier reading may have been reported only since.
    query = _HAS_NO_ROLLBACK.format(since=before.states[0].xmin, most=_MAX_LOOKUPS)
    if await connection.row(query) == (True,):
        return after.counters.inserted - before.counters.inserted
    surplus = after.counters.deleted - before.counters.deleted - earlier.rows
    # The size is only an estimate, and rolled-back deletes are counted too.
    if surplus <= 0 or await _count_older(state, earlier.xmin, most=1):
        return 0
    return surplus + await _count_older(state, after.states[-1].xmin, most=_MAX_LOOKUPS)


async def _count_older(state: PollState, xid: int, *, most: int) -> int:
    """Count the rows that transactions before ``xid`` have inserted, up to ``most``."""
    rows = rows_where((table, f"txid < '{xid:d}'") for table in state.outbox.tables)
    query = sql.SQL("SELECT count(*) FROM ({} LIMIT {}) AS older").format(rows, most)
    ((count,),) = await state.connection.rows(query)
    return int(count)
