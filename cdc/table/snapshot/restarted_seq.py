"""Keeps rows in order after the sequence of ``seq`` has started again.

``CREATE TABLE ... (LIKE outbox INCLUDING ALL)`` gives the new table a new sequence. If
the old rows are copied into it, later rows get lower numbers than theirs. ``ALTER
SEQUENCE ... RESTART`` has the same effect. The later rows are then sorted as if the
numbering had continued.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from psycopg import sql

from cdc.table.catalog.row_transactions import ROW_XID
from cdc.table.catalog.xid_sql import full_xid
from cdc.table.snapshot.query import rows_of

if TYPE_CHECKING:
    from cdc.table.snapshot.query import OutboxTable
    from slots.postgres import Connection

# RESTART rewrites the sequence's catalog row, and a new default that of the column.
_CHANGED_BY: Final = sql.SQL("""
SELECT pg_catalog.max(GREATEST({column}, {sequence}))
  FROM pg_catalog.pg_attribute a
  LEFT JOIN pg_catalog.pg_depend d
    ON d.refclassid = 'pg_catalog.pg_class'::regclass AND d.classid = d.refclassid
   AND d.refobjid = a.attrelid AND d.refobjsubid = a.attnum
  LEFT JOIN pg_catalog.pg_class s ON s.oid = d.objid AND s.relkind = 'S'
 WHERE a.attrelid = %(oid)s::oid AND a.attname = 'seq'
""").format(column=full_xid(sql.SQL("a.xmin")), sequence=full_xid(sql.SQL("s.xmin")))
# Medians, because a few transactions may have been open across the change.
_EARLIER_ROWS: Final = sql.SQL("""
SELECT pg_catalog.percentile_disc(0.5) WITHIN GROUP (ORDER BY seq),
       pg_catalog.percentile_disc(0.5) WITHIN GROUP (ORDER BY {xid})
  FROM {rows} WHERE txid < {change}::xid8 AND seq > 0
""")
# Only a restart explains a low number from a transaction that began after the earlier
# rows were written. The limit on seq rules out an overflow.
_RESTART: Final = sql.SQL("""
SELECT pg_catalog.min(low_txid), pg_catalog.max(seq)
  FROM (SELECT seq, CASE WHEN seq BETWEEN 1 AND {median} AND txid >= {change}::xid8
                          AND txid <= {xid}::text::xid8
                         THEN txid::text::int8 END AS low_txid
          FROM {rows}) AS numbered
HAVING pg_catalog.max(low_txid) > {written_by} AND pg_catalog.max(seq) < 2 ^ 62
""")
# Transactions that were open during a rebuild can be on either side of it. They wrote
# to the new table if their rows were not copied, and to the old one if they were.
_CONTINUED: Final = sql.SQL("""
CASE WHEN {is_rebuilt} AND xmin = txid::xid AND seq <= {median} THEN seq + {last}
     WHEN txid < {first}::xid8 OR {xid} = {written_by} AND seq > {median} THEN seq
     ELSE seq + {last} END""")


async def with_continued_seq(
    connection: Connection, table: OutboxTable, first_xid: int = 0
) -> OutboxTable:
    """Return the table with a ``traits.seq`` that keeps increasing across a restart.

    ``first_xid`` is the lowest ``txid`` that will be sorted. No rows are read if it is
    newer than the table and its sequence.
    """
    if not table.traits.is_sequenced:
        return table
    created_by = table.traits.created_by
    ((changed_by,),) = await connection.rows(_CHANGED_BY, {"oid": table.relation.oid})
    for change in sorted({created_by, changed_by or 0}):
        if change > first_xid and (seq := await _across(connection, table, change)):
            return replace(table, traits=table.traits._replace(seq=seq))
    return table


async def _across(
    connection: Connection, table: OutboxTable, change: int
) -> sql.Composable | None:
    """Return the expression if transaction ``change`` has restarted the numbering."""
    parts = {"rows": rows_of(table), "xid": ROW_XID, "change": str(change)}
    ((median, written_by),) = await connection.rows(_EARLIER_ROWS.format(**parts))
    if median is None:
        return None
    parts |= {"median": median, "written_by": written_by}
    for first, last in await connection.rows(_RESTART.format(**parts)):
        is_rebuilt = change == table.traits.created_by
        return _CONTINUED.format(
            is_rebuilt=is_rebuilt, first=str(first), last=last, **parts
        )
    return None
