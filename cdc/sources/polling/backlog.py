"""How much a polling relay has yet to publish, measured in the database alone."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from psycopg import sql

from cdc.sources.polling.outbox import CURRENT_SNAPSHOT, committed_between, rows_between

if TYPE_CHECKING:
    from cdc.sources.polling.state import PollState

COUNT_LIMIT: Final = 100_000
"""Rows that no poll has recorded yet are counted up to this many."""

_TIMESTAMPTZ_OID: Final = 1184
_US: Final = 1_000_000

_UNPOLLED: Final = """
SELECT (SELECT count(*) FROM ({rows} LIMIT {limit}) AS waiting),
       extract(epoch FROM statement_timestamp())::float8,
       extract(epoch FROM least(NULL::timestamptz{written}))::float8
"""
_WRITTEN: Final = ", (SELECT {column} FROM {table} WHERE {new} ORDER BY txid LIMIT 1)"


class Backlog(NamedTuple):
    """Committed events that are not acknowledged, and the age of the oldest."""

    events: int
    age_s: float


async def measure(state: PollState) -> Backlog:
    """Measure the backlog, whether or not the relay runs.

    An event that no poll has recorded is dated by its time column, but not before the
    last poll, when it had not committed.
    """
    ends = await state.polls.ends()
    if ends is None:
        return Backlog(0, 0.0)
    oldest, newest = ends
    polled, since_s = await state.polls.waiting(oldest.confirmed)
    column, tables = state.config.source.time_column, state.outbox.tables
    new = committed_between(newest.now, CURRENT_SNAPSHOT)
    written = [
        sql.SQL(_WRITTEN).format(
            column=sql.Identifier(column), table=table.source, new=new
        )
        for table in tables
        if (column, _TIMESTAMPTZ_OID) in table.columns
    ]
    query = sql.SQL(_UNPOLLED).format(
        rows=rows_between(tables, newest.now, CURRENT_SNAPSHOT),
        limit=COUNT_LIMIT,
        written=sql.Composed(written),
    )
    ((unpolled, now_s, written_s),) = await state.connection.rows(query)
    if not polled:
        since_s = max(newest.at_us / _US, written_s or 0.0) if unpolled else now_s
    return Backlog(polled + unpolled, max(0.0, now_s - since_s))
