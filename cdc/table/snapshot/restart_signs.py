"""The signs by which a table shows that its ``seq`` has started again, as SQL."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from psycopg import sql

from cdc.table.catalog.row_transactions import ROW_XID, TXID

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

# A restored row can have a higher txid than the transaction that restored it.
_INSERTED_BY: Final = sql.SQL("LEAST({}, {})").format(TXID, ROW_XID)
_IS_RESTORED: Final = sql.SQL("({} > {})").format(TXID, ROW_XID)
# The factors are so small that the second term only breaks ties.
_BY_XID: Final = sql.SQL("({} + COALESCE({}, 0) * 1e-20)").format(_INSERTED_BY, TXID)
_BY_TIME: Final = sql.SQL("(extract(epoch FROM {}) + {} * 1e-26)")

_HAS_REUSED: Final = sql.SQL("""
SELECT pg_catalog.count(DISTINCT {seq}) < pg_catalog.count(*)
       OR pg_catalog.max(seq) > {last_value}::int8
  FROM {rows} WHERE seq > 0""")
# A txid of 0 or 1 stands for an unknown transaction. Other equal ones mark a copy.
_IS_REPEATED: Final = sql.SQL("""
{began} < pg_catalog.max({began}) OVER (PARTITION BY {seq})
AND (txid <= '1' OR pg_catalog.min({txid}) OVER (PARTITION BY {seq})
                    < pg_catalog.max({txid}) OVER (PARTITION BY {seq}))""")
# If any row is above the sequence's value, then so is the last of the earlier rows.
_IS_LATER: Final = sql.SQL("""
pg_catalog.bool_or({above}) OVER ()
OR {began} > pg_catalog.min({began}) OVER (PARTITION BY {seq})""")
_OF_LOWEST: Final = sql.SQL("""
(SELECT {0} FROM {rows} WHERE seq > 0
    AND {seq} = (SELECT pg_catalog.min({seq}) FROM {rows} WHERE seq > 0) LIMIT 1)""")
# Time and txid must agree, because clocks may be skewed and clusters reuse ids.
_OUTNUMBER_CONNECTIONS: Final = sql.SQL("""
SELECT pg_catalog.count(DISTINCT txid)
       > pg_catalog.current_setting('max_connections')::int
         + pg_catalog.current_setting('max_prepared_transactions')::int
  FROM {rows}
 WHERE seq > 0 AND txid < {txid} AND {time} < {its_time} AND {restored} = {it_is}""")


class Sign(NamedTuple):
    """One way to recognize a restart, as parts of the query in ``restarted_seq``.

    Attributes:
        began: a number that increases with the start of a row's transaction.
        is_earlier: identifies some rows from before the restart.
        precondition: a cheap query that must return true for any rows to be examined.
        may_be_later: excludes rows that cannot be from after the restart.
        is_later: identifies such rows among those that began after ``ended``.
        ended: no transaction that ``is_earlier`` began after this.
        proof: what must also hold for the low numbers that were found.

    """

    began: sql.Composable
    is_earlier: sql.Composable
    precondition: sql.Composable
    may_be_later: sql.Composable = sql.SQL("true")
    is_later: sql.Composable = sql.SQL("false")
    ended: sql.Composable = sql.SQL("ended")
    proof: sql.Composable = sql.SQL("true")


@dataclass(frozen=True, slots=True)
class Signs:
    """Builds the signs for one table.

    Attributes:
        rows: what follows FROM in a query for its rows.
        seq: their numbering, continued across the restarts found so far.
        time_column: has a finite time in every row; None if there is no such column.
        last_value: the sequence's current value; None if it is unknown.

    """

    rows: sql.Composable
    seq: sql.Composable
    time_column: str | None
    last_value: int | None

    def in_order(
        self, created_by: int, changed_by: int
    ) -> Iterator[Callable[[Signs], Sign]]:
        """Yield the builders of the signs that apply, the most precise first."""
        yield partial(Signs._rebuilt, xid=created_by)
        if changed_by > created_by:
            yield partial(Signs._altered, xid=changed_by)
        if self.last_value is not None:
            yield partial(Signs._reused, last_value=self.last_value)
        yield partial(Signs._reused, last_value=None)
        if self.time_column is not None:
            yield partial(Signs._lowest_is_late, time_column=self.time_column)

    def _rebuilt(self, xid: int) -> Sign:
        """Look for low numbers drawn after older rows were copied into the table."""
        # A transaction or savepoint that was open during the rebuild may have written
        # to the new table, so an old txid alone does not mark a row as copied.
        is_copied = sql.SQL("({0} < {1} AND {2} >= {1})").format(TXID, xid, ROW_XID)
        any_is = sql.SQL("SELECT true FROM {} WHERE {} LIMIT 1")
        return _after(xid, is_copied, any_is.format(self.rows, is_copied))

    def _altered(self, xid: int) -> Sign:
        """Look for low numbers drawn after a change to the sequence."""
        # The change may be a mere GRANT, so a reused number has to confirm it.
        is_older = sql.SQL("{} < {}").format(TXID, xid)
        return _after(xid, is_older, self._has_reused(self.last_value))

    def _reused(self, last_value: int | None) -> Sign:
        """Look for numbers that were drawn again, or are above ``last_value``."""
        is_above = sql.SQL("seq > {}::int8").format(last_value)
        is_repeated = _IS_REPEATED.format(began=self._began, seq=self.seq, txid=TXID)
        return Sign(
            self._began,
            sql.SQL("({} OR {}) IS TRUE").format(is_above, is_repeated),
            self._has_reused(last_value),
            is_later=_IS_LATER.format(above=is_above, began=self._began, seq=self.seq),
        )

    def _lowest_is_late(self, time_column: str) -> Sign:
        """Look for more transactions ahead of the lowest number than can overlap."""
        of_lowest = partial(_OF_LOWEST.format, seq=self.seq, rows=self.rows)
        time = sql.Identifier(time_column)
        are_many = _OUTNUMBER_CONNECTIONS.format(
            rows=self.rows,
            txid=of_lowest(sql.SQL("txid")),
            time=time,
            its_time=of_lowest(time),
            restored=_IS_RESTORED,
            it_is=of_lowest(_IS_RESTORED),
        )
        is_earlier = sql.SQL("{} < {}").format(self._began, of_lowest(self._began))
        return Sign(self._began, is_earlier, are_many)

    def _has_reused(self, last_value: int | None) -> sql.Composed:
        return _HAS_REUSED.format(seq=self.seq, last_value=last_value, rows=self.rows)

    @property
    def _began(self) -> sql.Composable:
        """``Sign.began``; by time where possible, which is valid in any cluster."""
        if self.time_column is None:
            return _BY_XID
        return _BY_TIME.format(sql.Identifier(self.time_column), _BY_XID)


def _after(xid: int, is_earlier: sql.Composable, precondition: sql.Composable) -> Sign:
    """Return a sign that relies on ``xmin``, which a rewrite or a restore resets."""
    return Sign(
        _INSERTED_BY,
        is_earlier,
        precondition,
        may_be_later=sql.SQL("NOT {}").format(_IS_RESTORED),
        is_later=sql.SQL("xmin = txid::xid"),
        ended=sql.SQL("GREATEST(ended, xid)"),
        proof=sql.SQL("last > GREATEST(xid, {})").format(xid),
    )
