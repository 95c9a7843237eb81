"""Keeps rows in order after the sequence of ``seq`` has started again.

``CREATE TABLE ... (LIKE outbox INCLUDING ALL)`` gives the new table a new sequence. If
the old rows are copied into it, later rows get lower numbers than theirs. ``ALTER
SEQUENCE ... RESTART`` has the same effect. The later rows are then sorted as if the
numbering had continued.

A transaction that began later can also have a lower number because another one was
slow. So a restart needs evidence, which identifies some of the earlier rows. The new
numbering begins with the first low number that follows those.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final, NamedTuple

from psycopg import sql

from cdc.table.catalog.row_transactions import ROW_XID, TXID
from cdc.table.catalog.sequences import read_changes, read_last_value, read_sequences
from cdc.table.snapshot.query import rows_of

if TYPE_CHECKING:
    from cdc.table.snapshot.query import OutboxTable
    from slots.postgres import Connection

_MAX_REPEATS: Final = 3
"""How many more restarts are looked for. Each doubles the size of the sort key."""

_HAS_OLDER_ROWS: Final = sql.SQL("""
SELECT FROM {rows} WHERE seq > 0 AND {txid} NOT BETWEEN {change} AND {xid} LIMIT 1
""")
# Percentiles, because a few transactions may have been open across the restart. The
# limit on seq rules out an overflow.
_RESTART: Final = sql.SQL("""
WITH numbered AS (
    SELECT {seq} AS seq, {began} AS began, {xid} AS written_by,
           {is_earlier} AS is_earlier, {may_be_later} AS may_be_later
      FROM {rows} WHERE seq > 0 AND ({precondition})),
earlier AS (
    SELECT pg_catalog.percentile_disc(0.5) WITHIN GROUP (ORDER BY seq) AS median,
           pg_catalog.percentile_disc(0.5) WITHIN GROUP (ORDER BY written_by) AS xid,
           pg_catalog.percentile_disc(0.75) WITHIN GROUP (ORDER BY began) AS late,
           pg_catalog.max(began) AS ended
      FROM numbered WHERE is_earlier),
later AS (
    SELECT pg_catalog.min(began) AS first, pg_catalog.max(began) AS last
      FROM numbered, earlier
     WHERE may_be_later AND NOT is_earlier AND seq <= median AND began > late)
SELECT first, {ended}, median, highest
  FROM earlier, later, (SELECT pg_catalog.max(seq) FROM numbered) AS seqs (highest)
 WHERE first IS NOT NULL AND highest < 2 ^ 62 AND {proof}
""")
# Between `first` and `ended`, transactions of both numberings began.
_CONTINUED: Final = sql.SQL("""
({seq} + CASE WHEN seq > 0 AND {began} >= {first}
               AND ({began} > {ended} OR {seq} <= {median}) THEN {highest} ELSE 0 END)
""")
# A restored row can have a higher txid than the transaction that restored it.
_BY_XID: Final = sql.SQL("LEAST({}, {})").format(TXID, ROW_XID)
_BY_TIME: Final = sql.SQL("COALESCE(extract(epoch FROM {}), 0)")
# A txid of 0 or 1 stands for an unknown transaction. Other equal ones mark a copy.
_IS_REPEATED: Final = sql.SQL("""
{began} < pg_catalog.max({began}) OVER (PARTITION BY {seq})
AND (txid <= '1' OR pg_catalog.min({txid}) OVER (PARTITION BY {seq})
                    < pg_catalog.max({txid}) OVER (PARTITION BY {seq}))""")
_HAS_REUSED: Final = sql.SQL("""
SELECT pg_catalog.count(DISTINCT {seq}) < pg_catalog.count(*)
       OR pg_catalog.max(seq) > {last_value}::int8
  FROM {rows} WHERE seq > 0""")
_OF_LOWEST: Final = sql.SQL(
    "(SELECT {0} FROM {rows} WHERE seq > 0 AND {seq} ="
    " (SELECT pg_catalog.min({seq}) FROM {rows} WHERE seq > 0) LIMIT 1)"
)
# Both orders must agree: clocks may be skewed, and a txid may be another cluster's.
_OUTNUMBER_CONNECTIONS: Final = sql.SQL("""
SELECT pg_catalog.count(DISTINCT txid)
       > pg_catalog.current_setting('max_connections')::int
         + pg_catalog.current_setting('max_prepared_transactions')::int
  FROM {rows} WHERE seq > 0 AND txid < {txid} AND {is_earlier}""")


class _Evidence(NamedTuple):
    """A way to recognize a restart, as parts of the query ``_RESTART``.

    Attributes:
        began: a number that increases with the start of a row's transaction.
        is_earlier: identifies some rows from before the restart.
        precondition: a cheap query that must return true for the rows to be sorted.
        may_be_later: excludes rows that cannot be from after it.
        proof: what must also hold for the later rows that were found.
        ended: no earlier row's transaction began after this.

    """

    began: sql.Composable
    is_earlier: sql.Composable
    precondition: sql.Composable
    may_be_later: sql.Composable = sql.SQL("true")
    proof: sql.Composable = sql.SQL("true")
    ended: sql.Composable = sql.SQL("ended")


async def with_continued_seq(
    connection: Connection, table: OutboxTable, first_xid: int = 0
) -> OutboxTable:
    """Return the table with a ``traits.seq`` that keeps increasing across a restart.

    ``first_xid`` is the lowest ``txid`` that will be sorted. No rows are read if it is
    newer than the table and its sequence.
    """
    if not table.traits.is_sequenced:
        return table
    oids = [table.relation.oid or 0]
    sequences = await read_sequences(connection, oids)
    changed_by = max(await read_changes(connection, oids, sequences), default=0)
    changes = sorted({table.traits.created_by, changed_by})
    if changes[-1] <= first_xid or not await connection.rows(
        _HAS_OLDER_ROWS.format(
            rows=rows_of(table), txid=TXID, change=changes[-1], xid=ROW_XID
        )
    ):
        return table

    # The catalog is the most precise evidence, but a rewrite or a restore erases it.
    for change in changes:
        table = await _across(connection, table, _catalog(table, change)) or table
    if (last_value := await read_last_value(connection, sequences)) is not None:
        table = await _across(connection, table, _reused(table, last_value)) or table
    for _ in range(_MAX_REPEATS):
        if not (continued := await _across(connection, table, _reused(table))):
            break
        table = continued
    if table.time_column in table.traits.readable:
        table = await _across(connection, table, _lowest_is_late(table)) or table
    return table


async def _across(
    connection: Connection, table: OutboxTable, evidence: _Evidence
) -> OutboxTable | None:
    """Continue the numbering across the restart that the evidence shows, if any."""
    parts = {**evidence._asdict(), "seq": table.traits.seq}
    query = _RESTART.format(rows=rows_of(table), xid=ROW_XID, **parts)
    for first, ended, median, highest in await connection.rows(query):
        parts |= {"first": first, "ended": ended, "median": median, "highest": highest}
        traits = table.traits._replace(seq=_CONTINUED.format(**parts))
        return replace(table, traits=traits)
    return None


def _catalog(table: OutboxTable, change: int) -> _Evidence:
    """Look for low numbers drawn after the rows before ``change`` were written."""
    # A transaction that was open during a rebuild may have written to the new table.
    is_earlier = sql.SQL("({} < {} AND NOT ({} AND xmin = txid::xid))").format(
        TXID, change, change == table.traits.created_by
    )
    return _Evidence(
        _BY_XID,
        is_earlier,
        sql.SQL("SELECT true FROM {} WHERE {} LIMIT 1").format(
            rows_of(table), is_earlier
        ),
        may_be_later=sql.SQL("{} <= {}").format(TXID, ROW_XID),
        proof=sql.SQL("last > GREATEST(xid, {})").format(change),
        ended=sql.SQL("GREATEST(ended, xid)"),
    )


def _reused(table: OutboxTable, last_value: int | None = None) -> _Evidence:
    """Look for numbers that were drawn again, or are above ``last_value``."""
    began, seq = _began(table), table.traits.seq
    is_repeated = _IS_REPEATED.format(began=began, seq=seq, txid=TXID)
    return _Evidence(
        began,
        sql.SQL("(seq > {}::int8 OR {}) IS TRUE").format(last_value, is_repeated),
        _HAS_REUSED.format(seq=seq, last_value=last_value, rows=rows_of(table)),
    )


def _lowest_is_late(table: OutboxTable) -> _Evidence:
    """Look for more transactions ahead of the lowest number than can overlap."""
    began, parts = _began(table), {"seq": table.traits.seq, "rows": rows_of(table)}
    is_earlier = sql.SQL("{} < {}").format(began, _OF_LOWEST.format(began, **parts))
    txid = _OF_LOWEST.format(sql.SQL("txid"), **parts)
    are_many = _OUTNUMBER_CONNECTIONS.format(txid=txid, is_earlier=is_earlier, **parts)
    return _Evidence(began, is_earlier, are_many)


def _began(table: OutboxTable) -> sql.Composed:
    """Return ``_Evidence.began`` by the time column, which is valid in any cluster."""
    start = _BY_XID
    if table.time_column is not None and table.time_column in table.traits.readable:
        start = _BY_TIME.format(sql.Identifier(table.time_column))
    # The txid only breaks ties; it counts for less than a microsecond.
    return sql.SQL("({} + {} * 1e-26)").format(start, TXID)
