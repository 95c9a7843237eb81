"""Keeps rows in order after the sequence of ``seq`` has started again.

``CREATE TABLE ... (LIKE outbox INCLUDING ALL)`` gives the new table a new sequence. If
the old rows are copied into it, later rows get lower numbers than theirs. ``ALTER
SEQUENCE ... RESTART`` has the same effect. The later rows are then sorted as if the
numbering had continued.

A transaction that began later can also have a lower number because another one was
slow. So a restart is assumed only if there is a *sign* of it (``restart_signs``):
evidence, such as a repeated number, that identifies some of the rows from before the
restart. The new numbering begins with the first low number that follows those.

No sign proves on which side of the restart every row belongs, so the result comes with
a doubt for the operator. A row that copies an old ``seq`` also passes for a restart: it
leaves the same numbers as a restart, one insert and a ``setval``.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final, NamedTuple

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
_MAX_SEQ: Final = 2**62
"""From this number on, continuing the numbering could overflow ``bigint``."""

_RESTARTED: Final = (
    "seq has restarted in {}, and rows written around a restart may be out of order"
)
_REPEATED: Final = "different transactions have the same seq in {}"
_BEYOND_LIMITS: Final = (
    f"seq has restarted in {{}} more than {_MAX_RESTARTS} times or after reaching 2^62,"
    " so later rows may be published before earlier ones"
)

# A row that is not sorted may still hold the first use of a repeated number.
_FROM_LOWEST_SORTED: Final = sql.SQL("""
{rows} WHERE seq >= (
    SELECT pg_catalog.min(seq) FROM {rows} WHERE seq > 0 AND {is_sorted})""")
_SCREEN: Final = sql.SQL("""
SELECT pg_catalog.bool_or({txid} NOT BETWEEN {change} AND {xid}),
       pg_catalog.bool_or({is_sorted} AND seq > {last_value}::int8),
       pg_catalog.bool_or({is_sorted} AND seq <= {last_value}::int8),
       pg_catalog.count(DISTINCT seq) < pg_catalog.count(*)
  FROM {rows}
""")
_SHARES_NUMBER: Final = sql.SQL("""
SELECT FROM {rows} GROUP BY {seq}
HAVING pg_catalog.min({txid}) < pg_catalog.max({txid}) LIMIT 1""")
# True if the latest numbering has all the sorted rows, and an older row as well.
_RESTARTED_EARLIER: Final = sql.SQL("""
SELECT pg_catalog.max(shift) = LEAST(
           pg_catalog.min(shift) FILTER (WHERE is_sorted),
           COALESCE(pg_catalog.max(shift) FILTER (WHERE NOT is_sorted), 0))
  FROM (SELECT {seq} - seq AS shift, {is_sorted} AS is_sorted
          FROM {rows} WHERE seq > 0) AS shifts""")
_LACKS_TIME: Final = sql.SQL(
    "SELECT FROM {} WHERE seq > 0 AND pg_catalog.isfinite({}) IS NOT TRUE LIMIT 1"
)
# Percentiles, because a few transactions may have been open across the restart.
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
 WHERE first IS NOT NULL AND {proof}
""")
# Before `settled`, transactions of both numberings may have begun.
_CONTINUED: Final = sql.SQL("""
({seq} + CASE WHEN seq > 0 AND ({began} >= {settled}
                                OR {began} >= {first} AND {seq} <= {median})
              THEN {highest} ELSE 0 END)""")


class Numbering(NamedTuple):
    """The numbers by which a table's rows are sorted.

    Attributes:
        seq: an expression that keeps increasing across a restart.
        doubt: why it may misplace rows; empty if there is no reason to think so.

    """

    seq: sql.Composable = sql.SQL("seq")
    doubt: str = ""

    def applied_to(self, table: OutboxTable) -> OutboxTable:
        """Return the table, to be sorted by these numbers."""
        return replace(table, traits=table.traits._replace(seq=self.seq))


async def read_numbering(
    connection: Connection, table: OutboxTable, first_xid: int = 0
) -> Numbering:
    """Look for restarts; ``first_xid`` is the lowest ``txid`` that will be sorted."""
    if not table.traits.is_sequenced:
        return Numbering()
    oids, rows = [table.relation.oid or 0], rows_of(table)
    sequences = await read_sequences(connection, oids)
    changes = await read_changes(connection, oids, sequences)
    changed_by = max([table.traits.created_by, *changes])
    last_value = await read_last_value(connection, sequences)
    is_sorted = sql.SQL("txid >= {}::xid8").format(str(first_xid))
    relevant = _FROM_LOWEST_SORTED.format(rows=rows, is_sorted=is_sorted)
    query = _SCREEN.format(
        is_sorted=is_sorted,
        txid=TXID,
        change=changed_by,
        xid=ROW_XID,
        last_value=last_value,
        rows=relevant,
    )
    ((has_inherited, has_above, has_below, has_repeats),) = await connection.rows(query)
    # Rows whose xmin differs from their txid may repeat a number as copies.
    originals = sql.SQL("{} AND xmin = txid::xid").format(relevant)
    numbering = Numbering()
    if (
        has_inherited
        or has_above
        or (has_repeats and await _shares_number(connection, originals, numbering))
    ):
        time_column = await _usable_time_column(connection, table)
        signs = Signs(rows, numbering.seq, time_column, last_value)
        numbering = await _follow(connection, table, signs, changed_by, is_sorted)

    if numbering.doubt:
        return numbering
    if has_above and has_below:
        return numbering._replace(doubt=_RESTARTED.format(table.name))
    if has_repeats and await _shares_number(connection, relevant, numbering):
        return numbering._replace(doubt=_REPEATED.format(table.name))
    return numbering


async def _follow(
    connection: Connection,
    table: OutboxTable,
    signs: Signs,
    changed_by: int,
    is_sorted: sql.Composable,
) -> Numbering:
    """Return a sort key that corrects for every detectable restart of ``seq``."""
    restarts = 0
    for sign_of in signs.in_order(table.traits.created_by, changed_by):
        while found := await _across(connection, signs, sign_of(signs)):
            seq, highest = found
            if restarts == _MAX_RESTARTS or highest >= _MAX_SEQ:
                return Numbering(signs.seq, _BEYOND_LIMITS.format(table.name))
            signs, restarts = replace(signs, seq=seq), restarts + 1
    query = _RESTARTED_EARLIER.format(
        seq=signs.seq, is_sorted=is_sorted, rows=signs.rows
    )
    if not restarts or await connection.row(query) == (True,):
        return Numbering(signs.seq)
    return Numbering(signs.seq, _RESTARTED.format(table.name))


async def _shares_number(
    connection: Connection, rows: sql.Composable, numbering: Numbering
) -> bool:
    """Return whether different transactions have the same number in these rows."""
    query = _SHARES_NUMBER.format(rows=rows, seq=numbering.seq, txid=TXID)
    return bool(await connection.rows(query))


async def _usable_time_column(connection: Connection, table: OutboxTable) -> str | None:
    """Return the time column, if we may read it and every row has a finite time."""
    name = table.time_column
    if name is None or name not in table.traits.readable:
        return None
    query = _LACKS_TIME.format(rows_of(table), sql.Identifier(name))
    return None if await connection.rows(query) else name


async def _across(
    connection: Connection, signs: Signs, sign: Sign
) -> tuple[sql.Composable, int] | None:
    """Look for one restart of ``seq``; return a sort key that corrects for it.

    ``sign`` is the kind of evidence to look for, such as a repeated number. The result
    is None if the table shows none. Otherwise it is an SQL expression and the offset
    that the expression adds to the rows written after the restart. The offset is the
    highest number in the table, so 1, 2, 3, 1, 2 sorts as 1, 2, 3, 4, 5.
    """
    parts = {**sign._asdict(), "seq": signs.seq}
    query = _RESTART.format(rows=signs.rows, xid=ROW_XID, **parts)
    for first, median, highest, settled in await connection.rows(query):
        seq = _CONTINUED.format(
            first=first, median=median, highest=highest, settled=settled, **parts
        )
        return seq, highest
    return None
