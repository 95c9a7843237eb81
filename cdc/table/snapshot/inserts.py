"""Reads when rows were inserted, for those whose ``txid`` may not tell.

A row whose ``xmin`` differs from its ``txid`` was usually updated, or inserted in a
savepoint. But it may also be a new row with a copied ``txid``, which only its ``seq``
or its time column reveals.
"""

from __future__ import annotations

from contextlib import aclosing
from typing import TYPE_CHECKING, Final, NamedTuple

from psycopg import sql

from cdc.table.catalog.row_transactions import ROW_XID
from cdc.table.snapshot.query import in_a_gap, rows_of, selected_rows
from cdc.table.snapshot.row_cursor import pieces

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from cdc.outbox import EventMapping
    from cdc.table.snapshot.query import OutboxTable, Selection
    from slots.postgres import Connection

# With outdated statistics, the planner would compare every pair of rows.
_PLANNER: Final = "SET LOCAL enable_nestloop = off"
_MAY_BE_COPY: Final = sql.SQL("(xmin <> txid::xid AND seq > 0)")
_HAS_CANDIDATES: Final = sql.SQL("SELECT FROM {} AND {} LIMIT 1")
_INSERTS: Final = sql.SQL("""
SELECT {id}, pg_catalog.hashtextextended({key}, {oid}), seq, {inserted_by},
       CASE WHEN {may_be_copy} THEN {xid} END, {created_ms}, {in_a_gap}
  FROM {rows}
 WHERE {key} IN (SELECT {key} FROM {selected} AND {may_be_copy})
""")
_KEY: Final = sql.SQL('pg_catalog.concat({}) COLLATE pg_catalog."C"')
# A time in the future is not the time of the insert.
_CREATED_MS: Final = sql.SQL("""
CASE WHEN {column} BETWEEN 'epoch' AND '9999-12-31' THEN
     CASE WHEN {created} <= pg_catalog.now()
          THEN pg_catalog.floor(extract(epoch FROM {created}) * 1000)::int8 END END""")
_IN_ZONE: Final = sql.SQL("pg_catalog.timezone({}::text, {}::timestamp)")


class Insert(NamedTuple):
    """What a row's columns say about its insert.

    Attributes:
        key_hash: equal for the rows with the same table and key.
        xid: the transaction that inserted it, if its ``txid`` is its own.
        copied_by: its ``xmin``, if it may be a copy; otherwise 0.
        created_ms: its earliest possible creation time; 0 if that is unknown, or cannot
            be compared with the timestamps of records.
        is_in_gap: a gap selects it, by its transaction or its time.

    """

    event_id: str
    key_hash: int
    seq: int
    xid: int
    copied_by: int
    created_ms: int
    is_in_gap: bool


async def read_inserts(
    connection: Connection, selection: Selection, mapping: EventMapping
) -> AsyncGenerator[Insert, None]:
    """Yield all rows of each key that has a selected row whose txid may be copied."""
    await connection.run(_PLANNER)
    for table in selection.tables:
        if not (table.traits.is_sequenced and table.id_column and table.key_column):
            continue
        selected = selected_rows(table, selection)
        if not await connection.rows(_HAS_CANDIDATES.format(selected, _MAY_BE_COPY)):
            continue
        query = _INSERTS.format(
            id=sql.Identifier(table.id_column),
            key=_KEY.format(sql.Identifier(table.key_column)),
            oid=table.relation.oid,
            inserted_by=table.traits.inserted_by,
            may_be_copy=_MAY_BE_COPY,
            xid=ROW_XID,
            created_ms=_created_ms(table, mapping),
            in_a_gap=in_a_gap(table, selection.bounds.gaps or {}),
            rows=rows_of(table),
            selected=selected,
        )
        async with aclosing(pieces(connection, query.as_bytes(connection))) as read:
            async for rows in read:
                for event_id, *numbers, in_gap in rows:
                    text = (event_id or b"").decode(errors="replace")
                    values = (int(one or 0) for one in numbers)
                    yield Insert._make([text, *values, in_gap == b"t"])


def _created_ms(table: OutboxTable, mapping: EventMapping) -> sql.Composable:
    name = table.time_column
    if name not in table.traits.readable or {*mapping.columns.timestamp} - {name}:
        return sql.NULL
    column = sql.Identifier(name)
    # A record's timestamp takes a column without a time zone for UTC.
    zones = table.zones.possible
    zones = ("UTC",) if zones and mapping.columns.timestamp else zones
    in_zones: list[sql.Composable] = [_IN_ZONE.format(zone, column) for zone in zones]
    created = sql.SQL("LEAST({})").format(sql.SQL(", ").join(in_zones or [column]))
    return _CREATED_MS.format(column=column, created=created)
