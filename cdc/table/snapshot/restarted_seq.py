"""Keeps rows in order after the sequence of ``seq`` has started again.

``CREATE TABLE ... (LIKE outbox INCLUDING ALL)`` gives the new table a new sequence. If
the old rows are copied into it, later rows get lower numbers than theirs. ``ALTER
SEQUENCE ... RESTART`` has the same effect. The later rows are then sorted as if the
numbering had continued.

A transaction that began later can also have a lower number because another one was
slow. So a restart needs a sign (``restart_signs``), which identifies some of the
earlier rows. The new numbering begins with the first low number that follows those.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from psycopg import sql

from cdc.table.catalog.row_transactions import ROW_XID, TXID
from cdc.table.catalog.sequences import read_changes, read_last_value, read_sequences
from cdc.table.snapshot.query import rows_of
from cdc.table.snapshot.restart_signs import Signs

if TYPE_CHECKING:
    from cdc.table.snapshot.query import OutboxTable
    from cdc.table.snapshot.restart_signs import Sign
    from slots.postgres import Connection

_MAX_RESTARTS: Final = 4
"""How many restarts are followed. Each doubles the size of the sort key."""

# Rows whose xmin differs from their txid may repeat a number because they are copies.
_IS_SUSPECT: Final = sql.SQL("""
SELECT pg_catalog.bool_or({txid} NOT BETWEEN {change} AND {xid})
       OR pg_catalog.max(seq) > {last_value}::int8
       OR pg_catalog.count(DISTINCT seq) FILTER (WHERE xmin = txid::xid)
          < pg_catalog.count(*) FILTER (WHERE xmin = txid::xid)
  FROM {rows} WHERE seq > 0 AND txid >= {first_xid}::xid8
""")
_LACKS_TIME: Final = sql.SQL(
    "SELECT FROM {} WHERE seq > 0 AND pg_catalog.isfinite({}) IS NOT TRUE LIMIT 1"
)
# Percentiles, because a few transactions may have been open across the restart. The
# limit on seq rules out an overflow.
_RESTART: Final = sql.SQL("""
WITH numbered AS (
    SELECT {seq} AS seq, {began} AS began, {xid} AS written_by,
           {is_earlier} AS is_earlier, {may_be_later} AS may_be_later,
           {is_later} AS is_later
      FROM {rows} WHERE seq > 0 AND ({precondition})),
earlier AS (
    SELECT pg_catalog.percentile_disc(0.5) WITHIN GROUP (ORDER BY seq) AS median,
           pg_catalog.percentile_disc(0.5) WITHIN GROUP (ORDER BY written_by) AS xid,
           pg_catalog.percentile_disc(0.75) WITHIN GROUP (ORDER BY began) AS late,
           pg_catalog.max(began) AS ended
      FROM numbered WHERE is_earlier),
low AS (
    SELECT pg_catalog.min(began) AS first, pg_catalog.max(began) AS last
      FROM numbered, earlier
     WHERE may_be_later AND NOT is_earlier AND seq <= median AND began > late)
SELECT first, median, highest,
       (SELECT pg_catalog.min(began) FROM numbered
         WHERE began > {ended} AND (is_later OR began >= first))
  FROM earlier, low, (SELECT pg_catalog.max(seq) FROM numbered) AS seqs (highest)
 WHERE first IS NOT NULL AND highest < 2 ^ 62 AND {proof}
""")
# Before `settled`, transactions of both numberings may have begun.
_CONTINUED: Final = sql.SQL("""
({seq} + CASE WHEN seq > 0 AND ({began} >= {settled}
                                OR {began} >= {first} AND {seq} <= {median})
              THEN {highest} ELSE 0 END)""")


async def with_continued_seq(
    connection: Connection, table: OutboxTable, first_xid: int = 0
) -> OutboxTable:
    """Return the table with a ``traits.seq`` that keeps increasing across a restart.

    ``first_xid`` is the lowest ``txid`` that will be sorted.
    """
    if not table.traits.is_sequenced:
        return table
    oids, rows = [table.relation.oid or 0], rows_of(table)
    sequences = await read_sequences(connection, oids)
    created_by = table.traits.created_by
    changed_by = max([created_by, *await read_changes(connection, oids, sequences)])
    last_value = await read_last_value(connection, sequences)
    query = _IS_SUSPECT.format(
        txid=TXID,
        change=changed_by,
        xid=ROW_XID,
        last_value=last_value,
        rows=rows,
        first_xid=str(first_xid),
    )
    if await connection.row(query) != (True,):
        return table

    time_column = await _usable_time_column(connection, table)
    signs = Signs(rows, table.traits.seq, time_column, last_value)
    restarts = 0
    for sign_of in signs.in_order(created_by, changed_by):
        while restarts < _MAX_RESTARTS and (
            seq := await _across(connection, signs, sign_of(signs))
        ):
            signs, restarts = replace(signs, seq=seq), restarts + 1
    return replace(table, traits=table.traits._replace(seq=signs.seq))


async def _usable_time_column(connection: Connection, table: OutboxTable) -> str | None:
    """Return the time column, if we may read it and every row has a finite time."""
    name = table.time_column
    if name is None or name not in table.traits.readable:
        return None
    query = _LACKS_TIME.format(rows_of(table), sql.Identifier(name))
    return None if await connection.rows(query) else name


async def _across(
    connection: Connection, signs: Signs, sign: Sign
) -> sql.Composable | None:
    """Return the numbering continued across the restart that a sign shows, if any."""
    parts = {**sign._asdict(), "seq": signs.seq}
    query = _RESTART.format(rows=signs.rows, xid=ROW_XID, **parts)
    for first, median, highest, settled in await connection.rows(query):
        return _CONTINUED.format(
            first=first, median=median, highest=highest, settled=settled, **parts
        )
    return None
