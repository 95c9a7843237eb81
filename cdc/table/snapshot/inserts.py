"""Reads when rows were inserted, for those whose ``txid`` may not tell.

A row whose ``xmin`` differs from its ``txid`` was usually updated, or inserted in a
savepoint. But it may also be a new row with a copied ``txid``, which only its ``seq``
or its time column reveals. Transactions are sorted by their last ``seq``, so such a row
also moves the other rows with that ``txid``.
"""

from __future__ import annotations

from contextlib import aclosing
from typing import TYPE_CHECKING, Final, NamedTuple

from psycopg import sql

from cdc.table.catalog.row_transactions import ROW_XID
from cdc.table.snapshot.order import same_transaction
from cdc.table.snapshot.query import in_a_gap, is_in_bounds, is_published, rows_of
from cdc.table.snapshot.restarted_seq import read_numbering
from cdc.table.snapshot.row_cursor import pieces

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from cdc.outbox import EventMapping
    from cdc.table.snapshot.query import OutboxTable, Selection
    from slots.postgres import Connection

_MAY_BE_COPY: Final = sql.SQL("(xmin <> txid::xid AND seq > 0)")
_HAS_CANDIDATES: Final = sql.SQL("SELECT FROM {} WHERE {} LIMIT 1")
# A txid of 0 or 1 stands for an unknown transaction, whose rows are never divided.
_INSERTS: Final = sql.SQL("""
WITH inserts AS (
    SELECT {id} AS id, pg_catalog.hashtextextended({key}, {oid}) AS key,
           {seq} AS seq, {inserted_by} AS inserted_by, {xid} AS written_by,
           {created_ms} AS created_ms, {may_be_copy} AS may_be_copy,
           {in_a_gap} AS in_a_gap, {is_selected} AS is_selected,
           pg_catalog.max({seq}) OVER whole AS last,
           GREATEST({seq}, pg_catalog.max({seq})
               FILTER (WHERE xmin = txid::xid OR txid <= '1') OVER whole) AS last_own,
           pg_catalog.count(*) OVER (PARTITION BY txid, seq) > 1 AS has_twin
      FROM {rows} WINDOW whole AS (PARTITION BY {transaction})),
keys AS (
    SELECT *, pg_catalog.bool_or(is_selected) OVER same_key AND pg_catalog.bool_or(
                  may_be_copy OR last > last_own) OVER same_key AS is_needed
      FROM inserts WINDOW same_key AS (PARTITION BY key))
SELECT id, key, seq, inserted_by, written_by, created_ms, last, last_own,
       may_be_copy, has_twin, in_a_gap
  FROM keys WHERE is_needed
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
        written_by: its ``xmin``.
        created_ms: its earliest possible creation time; 0 if that is unknown, or cannot
            be compared with the timestamps of records.
        last_seq: the highest seq with its ``txid``, by which it is sorted.
        last_own_seq: the same, if the other rows that may be copies are left out.
        has_twin: another row has its ``txid`` and seq, so one of them is a copy.
        is_in_gap: a gap selects it, by its transaction or its time.

    """

    table: str
    event_id: str
    key_hash: int
    seq: int
    xid: int
    written_by: int
    created_ms: int
    last_seq: int
    last_own_seq: int
    may_be_copy: bool
    has_twin: bool
    is_in_gap: bool


async def read_inserts(
    connection: Connection, selection: Selection, mapping: EventMapping
) -> AsyncGenerator[Insert, None]:
    """Yield all rows of the selected keys whose order a copied txid may affect."""
    for table in selection.tables:
        if not (table.traits.is_sequenced and table.id_column and table.key_column):
            continue
        rows = rows_of(table)
        if not await connection.rows(_HAS_CANDIDATES.format(rows, _MAY_BE_COPY)):
            continue
        traits = (await read_numbering(connection, table)).applied_to(table).traits
        query = _INSERTS.format(
            id=sql.Identifier(table.id_column),
            key=_KEY.format(sql.Identifier(table.key_column)),
            oid=table.relation.oid,
            seq=traits.seq,
            inserted_by=traits.inserted_by,
            may_be_copy=_MAY_BE_COPY,
            xid=ROW_XID,
            created_ms=_created_ms(table, mapping),
            in_a_gap=in_a_gap(table, selection.bounds.gaps or {}),
            is_selected=sql.SQL("({} AND {})").format(
                is_published(table), is_in_bounds(table, selection)
            ),
            transaction=same_transaction(traits, selection.restored_seq),
            rows=rows,
        )
        async with aclosing(pieces(connection, query.as_bytes(connection))) as read:
            async for piece in read:
                for event_id, *numbers, is_copy, has_twin, in_gap in piece:
                    text = (event_id or b"").decode(errors="replace")
                    values = (int(one or 0) for one in numbers)
                    flags = (one == b"t" for one in (is_copy, has_twin, in_gap))
                    yield Insert._make([str(table.name), text, *values, *flags])


def _created_ms(table: OutboxTable, mapping: EventMapping) -> sql.Composable:
    name = table.time_column
    if name not in table.traits.readable or {*mapping.columns.timestamp} - {name}:
        return sql.SQL("NULL::int8")
    column = sql.Identifier(name)
    # A record's timestamp takes a column without a time zone for UTC.
    zones = table.zones.possible
    zones = ("UTC",) if zones and mapping.columns.timestamp else zones
    in_zones: list[sql.Composable] = [_IN_ZONE.format(zone, column) for zone in zones]
    created = sql.SQL("LEAST({})").format(sql.SQL(", ").join(in_zones or [column]))
    return _CREATED_MS.format(column=column, created=created)
