"""Counts the rows that an old poller has published, and notices if it still runs."""

import asyncio
from collections.abc import Collection
from typing import Final, NamedTuple

from psycopg import sql

from cdc.errors import SettingsError
from cdc.position.record.coverage import SlotTakeover
from cdc.table.catalog.row_transactions import ROW_XID
from cdc.table.snapshot.bounds import Bounds
from cdc.table.snapshot.condition import BadCondition, matches_new_row, trying
from cdc.table.snapshot.query import is_published, matches, rows_of
from cdc.table.snapshot.reader import open_snapshot
from walferry_base.text import counted
lazy from cdc.outbox import EventMapping, TableName
lazy from cdc.position import Position
lazy from cdc.table.catalog.source_config import SourceConfig
lazy from cdc.table.snapshot.query import OutboxTable
lazy from walferry_base.postgres import Connection

_QUIET_S: Final = 5.0
_ANSWER_LIMIT_S: Final = 60.0
_UNFINISHED: Final = """
SELECT pg_catalog.pg_snapshot_xmax(s)::text::int8,
       ARRAY(SELECT x::text::int8 FROM pg_catalog.pg_snapshot_xip(s) AS x)
  FROM pg_catalog.pg_current_snapshot() AS s
"""
_COUNTS: Final = sql.SQL("""
SELECT pg_catalog.count(*) FILTER (WHERE {matches}),
       pg_catalog.count(*) FILTER (WHERE NOT {matches}),
       pg_catalog.count(*) FILTER (
           WHERE {matches} AND ({xid} >= {since} OR {xid} = ANY({running}::int8[])))
  FROM {rows} WHERE {is_published}
""")


class PollersRows(NamedTuple):
    """How ``CDC_ALREADY_PUBLISHED`` divides the rows of one table.

    Attributes:
        published: how many rows match it.
        unsent: how many do not.
        recent: how many of the matching rows were written after a given moment.

    """

    table: TableName
    published: int
    unsent: int
    recent: int


async def count_rows(
    connection: Connection,
    source: SourceConfig,
    mapping: EventMapping,
    *,
    since: int = 0,
    running: Collection[int] = (),
) -> list[PollersRows]:
    """Count each table's rows; raise BadCondition if the condition cannot be right.

    A row is recent if its xid is at least ``since``, or among ``running``.
    """
    counts, condition = [], source.already_published
    async with open_snapshot(connection, None) as snapshot:
        bounds = Bounds(already_published=condition)
        for table in (await snapshot.select(source, mapping, bounds)).tables:
            await _refuse_inverted(connection, table, condition)
            query = _COUNTS.format(
                matches=matches(condition),
                xid=ROW_XID,
                since=since,
                running=list(running),
                rows=rows_of(table),
                is_published=is_published(table),
            )
            async with trying(connection, table):
                (row,) = await connection.rows(query)
            counts.append(PollersRows(table.name, *row))
    return counts


async def _refuse_inverted(
    connection: Connection, table: OutboxTable, condition: str
) -> None:
    if await matches_new_row(connection, table, condition):
        known = sql.Identifier(table.id_column or "ctid").as_string()
        raise BadCondition(
            f"CDC_ALREADY_PUBLISHED ({condition}) matches a new row of {table.name}"
            " that has the columns' defaults, so unsent rows would count as published",
            hint="name the rows that are published, not the unsent ones. If your"
            " application never inserts such a row, add to the condition:"
            f" AND {known} IS NOT NULL",
        )


async def refuse_running_poller(
    connection: Connection, source: SourceConfig, mapping: EventMapping
) -> None:
    """Raise SettingsError if the condition is bad, or rows are still being marked."""
    ((since, running),) = await connection.rows(_UNFINISHED, limit_s=_ANSWER_LIMIT_S)
    await asyncio.sleep(_QUIET_S)
    # Totals would not do, because the poller's cleanup may delete rows as fast.
    counts = await count_rows(connection, source, mapping, since=since, running=running)
    if rows := next((rows for rows in counts if rows.recent), None):
        raise SettingsError(
            f"within {_QUIET_S:g} s, something wrote {counted(rows.recent, 'row')} of"
            f" {rows.table} matching CDC_ALREADY_PUBLISHED"
            f" ({source.already_published})",
            hint="stop the old poller; if it is stopped, the condition probably matches"
            " new rows too",
        )


def cut_over(position: Position, next_xid: int) -> Position:
    """Record that the old poller has published some of the rows below ``next_xid``."""
    takeover = SlotTakeover(position.identity.system_id, next_xid)
    return position.with_coverage(slot_takeover=takeover, has_cut_over=True)
