"""Counts the rows that an old poller has published, and notices if it still runs."""

import asyncio
from collections.abc import Collection
from typing import Final, NamedTuple

from psycopg import sql

from cdc.errors import SettingsError
from cdc.position.record.coverage import Cutover, Latest, SlotTakeover
from cdc.table.catalog.row_transactions import ROW_XID, latest_time
from cdc.table.catalog.time_zones import ANY_ZONE, earliest_local, latest_local
from cdc.table.published.gaps import predates_cutover
from cdc.table.snapshot.bounds import Bounds
from cdc.table.snapshot.condition import BadCondition, matches_new_row, trying
from cdc.table.snapshot.query import (
    OutboxTable,
    Selection,
    is_published,
    matches,
    rows_of,
)
from cdc.table.snapshot.reader import open_snapshot
from walferry_base.text import counted
lazy from cdc.outbox import EventMapping, TableName
lazy from cdc.position import Position
lazy from cdc.table.catalog.source_config import SourceConfig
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
           WHERE {matches} AND ({xid} >= {since} OR {xid} = ANY({running}::int8[]))
             AND NOT {is_old}),
       pg_catalog.sum(pg_catalog.hashtext({id}::text)) FILTER (WHERE {matches})
  FROM {rows} WHERE {is_published}
""")
_NEWEST: Final = sql.SQL(
    "SELECT {latest} FROM {rows} WHERE {matches} AND {column} < {now}::{type}"
)
_OTHER_READINGS: Final = tuple(zip(ANY_ZONE, ("ISO, MDY", "ISO, DMY"), strict=True))
"""The values of TimeZone and DateStyle between which those of a user's session lie."""


class SetUpEarlier(SettingsError):
    """The relay's starting point predates the cutover, so the condition is ignored."""

    # A slot has the only copy of an event whose row is deleted.
    hint = (
        "nothing was changed, so keep the poller running. To get every event since"
        " then, including the poller's, remove CDC_ALREADY_PUBLISHED and set"
        " CDC_SNAPSHOT=never. Or, only if no row is deleted before the poller has sent"
        " it, start afresh: run `cdc destroy --force --yes`, then `cdc init`"
    )

    def __init__(self, what: str) -> None:
        super().__init__(
            f"{what} before the cutover, so CDC_ALREADY_PUBLISHED cannot apply: the"
            " relay would repeat all that the poller has published since"
        )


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
    cutovers: Collection[Cutover] | None = None,
) -> list[PollersRows]:
    """Count each table's rows; raise BadCondition if the condition cannot be right.

    A row is recent if its xid is at least ``since``, or among ``running``. After the
    cutover, pass its ``cutovers``: a row that predates them has only been updated.
    """
    counts, condition = [], source.already_published
    async with open_snapshot(connection, None) as snapshot:
        bounds = Bounds(already_published=condition)
        for table in (await snapshot.select(source, mapping, bounds)).tables:
            is_old = predates_cutover(cutovers or (), table.name, table.time_column)
            query = _COUNTS.format(
                is_old=is_old or False,
                id=sql.Identifier(table.id_column or "ctid"),
                matches=matches(condition),
                xid=ROW_XID,
                since=since,
                running=list(running),
                rows=rows_of(table),
                is_published=is_published(table),
            )
            async with trying(connection, table):
                (row,) = await connection.rows(query)
            if cutovers is None:
                await _refuse_local_times(connection, table, query, row)
            await _refuse_inverted(connection, table, condition)
            counts.append(PollersRows(table.name, *row[:-1]))
    return counts


async def _refuse_local_times(
    connection: Connection, table: OutboxTable, query: sql.Composed, found: object
) -> None:
    """Raise BadCondition if ``query`` has another result in another time zone.

    Our sessions use UTC, and cannot know the zone in which the user has tried the
    condition: it may come from the server, the database, the role or the client.
    """
    await connection.run("SAVEPOINT reading", limit_s=_ANSWER_LIMIT_S)
    for zone, style in _OTHER_READINGS:
        reading = sql.SQL("SET LOCAL TimeZone = {}; SET LOCAL DateStyle = {}")
        await connection.run(reading.format(zone, style), limit_s=_ANSWER_LIMIT_S)
        async with trying(connection, table):
            is_same = await connection.row(query) == found
        await connection.run("ROLLBACK TO reading", limit_s=_ANSWER_LIMIT_S)
        if not is_same:
            raise BadCondition(
                f"which rows of {table.name} match CDC_ALREADY_PUBLISHED depends on the"
                " session's time zone or date style, so unsent rows could count as"
                " published",
                hint="write a time with the year first and with its zone, such as"
                " '2026-01-31 12:00+09'; to convert between timestamptz and a"
                " type without a zone, use AT TIME ZONE",
            )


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


async def date_rows(connection: Connection, first: Selection) -> tuple[Cutover, ...]:
    """Find the time of the poller's newest row in each table of a first snapshot.

    Unlike a clock's time, it compares with the column in whatever zone that has. A row
    from the future does not count, or the relay's own rows would predate the cutover.
    """
    condition, cutovers = first.bounds.already_published, []
    for table in first.tables if condition else ():
        column = table.time_column
        if column is None or column not in table.traits.readable:
            continue
        kind = table.types[column]
        # The current day also has rows that are yet to be written.
        local = earliest_local if kind == "date" else latest_local
        query = _NEWEST.format(
            latest=latest_time(column),
            rows=rows_of(table),
            matches=matches(condition),
            column=sql.Identifier(column),
            now=local(sql.SQL("pg_catalog.now()"), table.zones.possible),
            type=sql.SQL(kind),
        )
        ((time,),) = await connection.rows(query)
        cutovers.append(Cutover(str(table.name), Latest(column, time)))
    return tuple(cutovers)


def cut_over(
    position: Position, next_xid: int, cutovers: tuple[Cutover, ...]
) -> Position:
    """Record that the old poller has published some of the rows below ``next_xid``."""
    takeover = SlotTakeover(position.identity.system_id, next_xid)
    return position.with_coverage(
        slot_takeover=takeover, has_cut_over=True, cutovers=cutovers
    )
