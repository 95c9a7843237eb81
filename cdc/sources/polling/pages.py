"""Divides a poll into pages, each of which one short query can read.

An ordinary poll is a single page. For a backlog, the order of all its transactions must
be known first, and no index gives it: they are ordered by their last ``seq``. So they
are listed in steps, and sorted in a temporary SQLite database, which bounds memory.
"""

from __future__ import annotations

import asyncio
import sqlite3
import tempfile
from collections import defaultdict, deque
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple, TypeVar

from psycopg import sql

from cdc.errors import StreamLost
from cdc.sources.polling.messages import Span, rows_changed
from cdc.sources.polling.outbox import (
    ONE_QUERY_ROWS,
    rows_between,
    rows_where,
    snapshot,
    union_all,
)
from cdc.sources.polling.partitions import partitions_digest
from cdc.sources.polling.survey import STEP_ROWS, survey, written_by
from slots.postgres.steps import Steps

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from cdc.sources.polling.outbox import PolledTable
    from cdc.sources.polling.poll import Poll
    from cdc.sources.polling.survey import Part
    from slots.postgres import Connection

T = TypeVar("T")

_LOWEST_SEQ: Final = -(1 << 63)
_FETCHED: Final = 5000

_IN_ORDER: Final = """
SELECT txid, sum(events), group_concat(DISTINCT relid) FROM parts
 GROUP BY txid ORDER BY max(max_seq), txid
"""
_FIRST_ROWS: Final = sql.SQL(
    "(SELECT seq FROM {table} WHERE txid = {txid} AND seq >= {low}"
    " ORDER BY seq FETCH FIRST {size} ROWS WITH TIES)"
)
_SLICE: Final = sql.SQL(
    "SELECT count(*), max(seq) FROM (SELECT seq FROM ({rows}) AS firsts"
    " ORDER BY seq FETCH FIRST {size} ROWS WITH TIES) AS slice"
)


class Page(NamedTuple):
    """Consecutive events of a poll: whole transactions, or a slice of one.

    Attributes:
        rows: returns the query that selects them from some of ``tables``.

    """

    span: Span
    tables: Sequence[PolledTable]
    rows: Callable[[Sequence[PolledTable]], sql.Composable]


class _Transaction(NamedTuple):
    txid: int
    events: int
    oids: str


class Pages:
    """The pages of one poll. Call :meth:`close` when done.

    Attributes:
        steps: the size of the next page, if the poll is divided.

    """

    def __init__(
        self, connection: Connection, poll: Poll, tables: Sequence[PolledTable]
    ) -> None:
        self.steps = Steps(STEP_ROWS)
        self._connection = connection
        self._poll = poll
        self._tables = tables
        self._is_divided = poll.events > ONE_QUERY_ROWS
        self._order: _Order | None = None
        self._next: deque[_Transaction] = deque()
        # How many events precede the first transaction of _next.
        self._start = 0
        # That transaction's current slice: how many rows precede it, and its first seq.
        self._sliced = 0, _LOWEST_SEQ
        # The digest of the partitions from which the order was computed.
        self._partitions = 0

    def shrink(self, slow: Page) -> None:
        """Make the following pages smaller than one whose query has timed out."""
        self._is_divided = True
        self.steps.shrink(min(slow.span.events, self.steps.size))

    async def after(self, done: int) -> Page:
        """Return the page with the next event; raise PollMismatch if rows are gone."""
        poll = self._poll
        if not self._is_divided:
            rows = partial(rows_between, prev=poll.prev, now=snapshot(poll.now))
            return Page(Span(0, poll.events), self._tables, rows)
        order = self._order = self._order or await self._sorted()
        while True:
            while self._next and self._start + self._next[0].events <= done:
                self._start += self._next.popleft().events
                self._sliced = 0, _LOWEST_SEQ
            if len(self._next) >= self.steps.size or not (more := await order.fetch()):
                break
            self._next += more
        if self._next[0].events <= self.steps.size:
            return self._whole_transactions()
        page = await self._slice(self._next[0], done - self._start)
        if await self._read_partitions() == self._partitions:
            return page
        # Only a new count shows whether the slice includes rows of a new partition.
        order.close()
        self._order, self._next, self._start = None, deque(), 0
        self._sliced = 0, _LOWEST_SEQ
        return await self.after(done)

    def close(self) -> None:
        """Delete the temporary database."""
        if self._order is not None:
            self._order.close()

    async def _read_partitions(self) -> int:
        query = sql.SQL("SELECT {}").format(partitions_digest(self._tables))
        ((digest,),) = await self._connection.rows(query)
        return int(digest)

    async def _sorted(self) -> _Order:
        self._partitions = await self._read_partitions()
        poll, order, found = self._poll, _Order(), 0
        try:
            async for parts in survey(
                self._connection, self._tables, poll.prev, poll.now
            ):
                found += sum(part.events for part in parts)
                await order.add(parts)
        except BaseException:
            order.close()
            raise
        if found != poll.events:
            order.close()
            raise rows_changed(poll, found)
        return order

    def _whole_transactions(self) -> Page:
        events, txids = 0, defaultdict(list)
        for transaction in self._next:
            if events + transaction.events > self.steps.size:
                break
            events += transaction.events
            for oid in transaction.oids.split(","):
                txids[int(oid)].append(transaction.txid)
        return Page(
            Span(self._start, events),
            [table for table in self._tables if table.oid in txids],
            lambda tables: rows_where(
                (table, written_by(txids[table.oid]).as_string()) for table in tables
            ),
        )

    async def _slice(self, transaction: _Transaction, done: int) -> Page:
        """Return the slice of a large transaction that follows its first rows."""
        oids, txid = set(map(int, transaction.oids.split(","))), str(transaction.txid)
        written = [table for table in self._tables if table.oid in oids]
        while True:
            before, low = self._sliced
            measure = partial(self._measure, written, txid, low)
            (events, high), _ = await Steps(self.steps.size).run(
                self._connection, measure
            )
            after = transaction.events - before - events
            if not events or after < 0:
                raise rows_changed(self._poll, self._poll.events - after)
            if before + events > done:
                break
            self._sliced = before + events, high + 1
        between = sql.SQL("txid = {} AND seq BETWEEN {} AND {}")
        condition = between.format(txid, low, high).as_string()
        return Page(
            Span(self._start + before, events, before, after),
            written,
            lambda tables: rows_where((table, condition) for table in tables),
        )

    async def _measure(
        self, tables: Sequence[PolledTable], txid: str, low: int, size: int
    ) -> tuple[int, int]:
        """Return the number of a transaction's next rows, and their highest seq."""
        firsts = [
            _FIRST_ROWS.format(table=table.polled, txid=txid, low=low, size=size)
            for table in tables
        ]
        query = _SLICE.format(rows=union_all(firsts), size=size)
        ((events, high),) = await self._connection.rows(query)
        return events, high


class _Order:
    """Sorts transactions on disk, in a thread so that the lock is renewed meanwhile."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, "poll-order")
        self._database = sqlite3.connect("", check_same_thread=False)
        if not _has_temporary_folder():
            self._database.execute("PRAGMA temp_store = MEMORY")
        self._database.execute(
            "CREATE TEMPORARY TABLE parts (txid, events, max_seq, relid)"
        )
        self._sorted: sqlite3.Cursor | None = None

    async def add(self, parts: Sequence[Part]) -> None:
        insert = "INSERT INTO parts VALUES (?, ?, ?, ?)"
        await self._call(partial(self._database.executemany, insert, parts))

    async def fetch(self) -> list[_Transaction]:
        """Return the next transactions; none once all have been returned."""
        if self._sorted is None:
            self._sorted = await self._call(partial(self._database.execute, _IN_ORDER))
        rows = await self._call(partial(self._sorted.fetchmany, _FETCHED))
        return [_Transaction(*row) for row in rows]

    def close(self) -> None:
        self._database.interrupt()
        self._thread.submit(self._database.close)
        self._thread.shutdown(wait=False)

    async def _call(self, function: Callable[[], T]) -> T:
        try:
            return await asyncio.wrap_future(self._thread.submit(function))
        except sqlite3.OperationalError as exc:
            raise StreamLost(
                f"the backlog cannot be sorted in a temporary file: {exc}",
                hint="set TMPDIR to a folder with more free space",
            ) from exc


def _has_temporary_folder() -> bool:
    try:
        tempfile.gettempdir()
    except OSError:
        return False
    return True
