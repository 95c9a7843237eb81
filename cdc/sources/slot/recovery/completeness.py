"""Determines whether a resnapshot saw every row inserted while there was no slot.

A row that was deleted in the meantime leaves a hole in ``seq`` and shows in the
server's statistics. Either of the two can rule out a deletion; if neither does, the
operator is warned.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, NamedTuple

from psycopg import sql

from cdc.table.snapshot.query import rows_of

if TYPE_CHECKING:
    from cdc.position import Position
    from cdc.table.snapshot.survey import Census, TableSummary
    from slots.postgres import Connection

# Checks the range from the last row known to be published to the sequence's last value,
# which is NULL without a privilege on the sequence.
_IS_CONTIGUOUS: Final = sql.SQL("""
SELECT (SELECT last_value FROM pg_catalog.pg_sequences
         WHERE pg_catalog.format('%I.%I', schemaname, sequencename)
               = pg_catalog.pg_get_serial_sequence({name}, 'seq'))
       - COALESCE(pg_catalog.max(seq) FILTER (WHERE seq = {before}), 0)
       = pg_catalog.count(DISTINCT seq) FILTER (WHERE seq > {before})
  FROM {rows} WHERE seq >= {before}
""")
# TRUNCATE changes the relfilenode; a crash resets all statistics.
_NEVER_DELETED: Final = """
SELECT pg_catalog.current_setting('track_counts')::bool AND c.relfilenode = c.oid
       AND pg_catalog.pg_stat_get_tuples_deleted(c.oid) = 0
       AND GREATEST(pg_catalog.pg_stat_get_bgwriter_stat_reset_time(), d.stats_reset)
           < pg_catalog.to_timestamp(%s / 1000.0),
       pg_catalog.pg_stat_get_tuples_inserted(c.oid)
  FROM pg_catalog.pg_class c, pg_catalog.pg_stat_database d
 WHERE c.oid = %s::oid AND d.datname = pg_catalog.current_database()
"""
# An idle session reports its statistics after ten seconds (PGSTAT_IDLE_INTERVAL).
_UNREPORTED_S: Final = """
SELECT GREATEST(0, extract(epoch FROM
           pg_catalog.max(LEAST(state_change, pg_catalog.to_timestamp(%s / 1000.0)))
           + interval '10.5 s' - pg_catalog.now()))::float8
  FROM pg_catalog.pg_stat_activity
 WHERE datname = pg_catalog.current_database() AND usesysid IS NOT NULL
   AND application_name !~ '^walferry '
"""


class Doubt(NamedTuple):
    """A table whose ``seq`` does not rule out deleted rows, with its row count."""

    oid: int
    rows: int


def first_concurrent_xid(position: Position) -> int:
    """Return the lowest xid that may have run concurrently with an unpublished one.

    Every transaction with a lower id had ended before any unpublished one began.
    Returns 0 if that is not known of any transaction.
    """
    horizon = position.coverage.horizon or 0
    ended = (one.xmin for one in position.coverage.samples if one.xmax <= horizon)
    return max(ended, default=0)


async def tables_in_doubt(connection: Connection, census: Census) -> list[Doubt]:
    """Return the tables whose ``seq`` values do not rule out deleted rows.

    Call this in the resnapshot's snapshot. ``census`` must have been taken with
    :func:`first_concurrent_xid` as its ``recent_xid``.
    """
    return [
        Doubt(oid, sum(group.rows for group in summary.groups))
        for oid, summary in census.tables.items()
        if not await _is_contiguous(connection, summary)
    ]


async def had_no_deletes(
    connection: Connection, doubts: list[Doubt], *, since_ms: int, until_ms: int
) -> bool:
    """Return whether the server's statistics rule out deletions in a period.

    This may wait for idle backends to report their statistics.
    """

    async def is_clean(*, counts_inserts: bool) -> bool:
        for oid, rows in doubts:
            found = await connection.row(_NEVER_DELETED, [since_ms, oid])
            if not found or not found[0] or (counts_inserts and found[1] < rows):
                return False
        return True

    if not doubts or not await is_clean(counts_inserts=False):
        return not doubts
    ((wait_s,),) = await connection.rows(_UNREPORTED_S, [until_ms])
    await asyncio.sleep(wait_s)
    # A promoted standby has rows that its statistics never counted.
    return await is_clean(counts_inserts=True)


async def _is_contiguous(connection: Connection, summary: TableSummary) -> bool:
    table = summary.table
    if not table.traits.is_sequenced:
        return False
    query = _IS_CONTIGUOUS.format(
        name=sql.Identifier(table.name.schema, table.name.name).as_string(connection),
        rows=rows_of(table),
        before=summary.first_recent_seq - 1,
    )
    return await connection.row(query) == (True,)
