"""SQL for the transaction that wrote a row, and for rows that a relay may have missed.

A row shows the lower 32 bits of its transaction's id. A visible one is older than the
reading snapshot's xmax, so the full id is the highest number at or below xmax that ends
in those bits. A row frozen more than four billion transactions ago comes out too high:
it is looked at again, never left out.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from psycopg import sql

from cdc.position import UNCHANGED

if TYPE_CHECKING:
    from collections.abc import Iterable

    from cdc.position import Gap

COMMIT_TIME: Final = sql.SQL("pg_catalog.pg_xact_commit_timestamp(xmin)")
"""Of the row's transaction, where ``track_commit_timestamp`` is on and was then."""

SNAPSHOT_XMAX: Final = sql.SQL(
    "(SELECT pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot())::text::int8)"
)
"""Of the snapshot that the statement reads with. One read before would put rows near an
epoch's end on the wrong side."""


def full_xid(
    xmin: sql.Composable, xmax: sql.Composable = SNAPSHOT_XMAX
) -> sql.Composed:
    """Return the expression for the 64 bits of a transaction id that has 32."""
    return sql.SQL("({xmax} - (({xmax} - {xmin}::text::int8) & 4294967295))").format(
        xmin=xmin, xmax=xmax
    )


ROW_XID: Final = full_xid(sql.SQL("xmin"))
"""The full id of the transaction that wrote a row."""


def is_in_a_gap(gaps: Iterable[Gap], time_column: str | None) -> sql.Composed:
    """Return the condition for a row that may never have been published.

    Retention keeps such rows, and ``cdc replay --unproven`` publishes them. The gaps
    are of the table that holds the row; the column tells when the row was written.
    """
    conditions = [_is_in(gap, time_column) for gap in gaps]
    return sql.SQL("({})").format(
        sql.SQL(" OR ").join(conditions or [sql.SQL("false")])
    )


def _is_in(gap: Gap, time_column: str | None) -> sql.Composable:
    began = sql.SQL("{} >= {}").format(ROW_XID, gap.first)
    ended = sql.SQL("{} >= {}").format(ROW_XID, gap.end)
    if gap.latest == UNCHANGED:
        return sql.SQL("({} AND NOT {})").format(began, ended)
    if gap.latest is None or gap.latest.column != time_column:
        return began
    return sql.SQL("({} AND NOT ({} AND ({} > {}) IS TRUE))").format(
        began, ended, sql.Identifier(gap.latest.column), gap.latest.time
    )


def latest_time(time_column: str | None) -> sql.Composable:
    """Return the aggregate for the latest time that rows tell, as text.

    A row of a time that never comes does not count: it never gets old, either.
    """
    if time_column is None:
        return sql.SQL("NULL::text")
    return sql.SQL(
        "GREATEST(pg_catalog.max({0}) FILTER (WHERE {0} < '9999-12-31')::timestamptz,"
        " '0001-01-02'::timestamptz)::text"
    ).format(sql.Identifier(time_column))
