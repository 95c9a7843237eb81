"""Queues the stored messages that are due, and retries them.

Messages that have only waited, behind another or for a handler, share a transaction as
new ones do. One that has failed, or whose try the process did not survive, runs alone.
So a death in a batch costs each of its messages one unfinished try, which parks none.
"""

import time
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final, NamedTuple
lazy import asyncio

from walferry.inbox.message import SUBSTITUTE_ID, Arrival
from walferry.inbox.processing import handlers
from walferry.inbox.processing.batch_sizes import BatchSizes
from walferry.inbox.processing.batches import attempt_batch, next_size
from walferry.inbox.processing.single import Processor, has_failed_to_take
from walferry.inbox.stored.queries import SUSPECTS, Due, Row, StoredMessages
lazy from walferry.inbox.processing.failures import ParkedMessage

_AFTER_TRANSIENT_S: Final = 4.0
_END_TRY_S: Final = 1.0
# New messages wait during a batch, so it gets only as many as take about this long.
_BATCH_S: Final = 0.5

type Entry = Due | Row
"""A message that is due, or a finished one whose followers are."""


class _Stall(NamedTuple):
    """A transient error that is not counted, and therefore not stored."""

    error: str
    until: float


class _Try(NamedTuple):
    """What became of a try: the message if it is finished, or its transient error."""

    event_id: str
    finished: Row | None = None
    stall: _Stall | None = None
    is_ignored: bool = False


class Retried(NamedTuple):
    """The tries of a turn, and its entries that they have not reached."""

    tries: Sequence[_Try] = ()
    rest: Sequence[Entry] = ()


class Turn(NamedTuple):
    """A retry that may start, of up to ``limit`` messages."""

    keys: list[object]
    entries: list[Entry]
    limit: int


class DueMessages:
    """A queue of the messages whose pause is over, and of those behind them.

    It hands out one turn per key at a time, as a second would only wait for the first.
    Call :meth:`start`, :meth:`retry` and :meth:`note`, and :meth:`end` in any case.
    Only :meth:`retry` may run in another thread, and only without batches.

    Attributes:
        running: the keys whose turn has not ended.

    """

    def __init__(
        self, processor: Processor, stored: StoredMessages, batch_size: int = 1
    ) -> None:
        self._processor = processor
        self._stored = stored
        self._sizes = BatchSizes(batch_size)
        self._fitting = 1  # how many messages fit into _BATCH_S, by the last turn
        # The same for each type, as a slow handler's messages are often held together.
        self._fitting_by_type: dict[str | None, int] = {}
        self._by_key = defaultdict[object, deque[Entry]](deque)
        self._ready = OrderedDict[object, None]()  # those keys that are not running
        self._stalled: dict[str, _Stall] = {}
        self.running: set[object] = set()

    def __bool__(self) -> bool:
        return bool(self._ready)

    @property
    def error(self) -> str | None:
        """The transient error that holds up a message, if any."""
        return next((stall.error for stall in self._stalled.copy().values()), None)

    @property
    def has_suspect(self) -> bool:
        """Whether a message that may kill the process is running, or is next."""
        return SUSPECTS in self.running or next(iter(self._ready), None) == SUSPECTS

    def replace(self, due: Sequence[Due]) -> None:
        """Take the due messages from a new scan."""
        now, listed = time.monotonic(), {one.event_id for one in due}
        paused = {name for name, stall in self._stalled.items() if stall.until > now}
        for event_id in self._stalled.keys() - paused - listed:
            del self._stalled[event_id]
        self._by_key.clear()
        for one in due:
            if one.event_id not in paused:
                self._by_key[_key_of(one)].append(one)
        idle = (key for key in self._by_key if key not in self.running)
        self._ready = OrderedDict.fromkeys(idle)

    def clear(self) -> None:
        self.replace([])
        self._stalled.clear()

    def start(self) -> Turn:
        limit = min(next_size(self._processor, self._sizes), self._fitting)
        key, _ = self._ready.popitem(last=False)
        keys, entries = [key], [first := self._by_key[key].popleft()]
        # Most keys have no followers, so look for them together even to try only one.
        most = self._sizes.limit if isinstance(first, Row) else limit
        while len(entries) < most:
            if self._is_next_like(first, key):
                entries.append(self._by_key[key].popleft())
            elif self and self._is_next_like(first, key := next(iter(self._ready))):
                del self._ready[key]
                keys.append(key)
            else:
                break
        self.running.update(keys)
        return Turn(keys, entries, limit)

    def _is_next_like(self, first: Entry, key: object) -> bool:
        """Return whether a key's next entry can join a turn that begins with this."""
        entry = next(iter(self._by_key[key]), None)
        return type(entry) is type(first) and _may_batch(first) and _may_batch(entry)

    def note(self, retried: Retried) -> list[ParkedMessage]:
        """Take in a turn's tries; return the messages that were applied."""
        applied, last = [], {}
        for event_id, finished, stall, is_ignored in retried.tries:
            self._stalled.pop(event_id, None)
            if stall:
                self._stalled[event_id] = stall
            if finished and finished.message.ordered_by is not None:
                last[finished.message.ordered_by] = finished
            if finished and not is_ignored:
                applied.append(finished.message)
        # A key that is on the move goes on, and so does a batch that was split.
        for entry in reversed([*last.values(), *retried.rest]):
            self._by_key[key := _key_of(entry)].appendleft(entry)
            self._ready[key] = None
            self._ready.move_to_end(key, last=False)
        return applied

    def end(self, turn: Turn) -> None:
        for key in turn.keys:
            self.running.remove(key)
            if self._by_key[key]:
                self._ready.setdefault(key)
            else:
                del self._by_key[key]

    async def retry(self, turn: Turn) -> Retried:
        """Try a turn's first messages, unless another instance has."""
        first = turn.entries[0]
        if self._sizes.limit == 1 or not _may_batch(first):
            return Retried(await self._try_alone(first))
        began = time.monotonic()
        retried = await self._retry_untried(turn)
        if count := len(retried.tries):
            factor = _BATCH_S / max(time.monotonic() - began, 1e-6)
            self._fitting = max(int(count * factor), 1)
            rows = (one.finished for one in retried.tries if one.finished)
            for name, of_type in Counter(row.message.type for row in rows).items():
                self._fitting_by_type[name] = max(int(of_type * factor), 1)
        return retried

    async def _retry_untried(self, turn: Turn) -> Retried:
        entries, index, can_share = turn.entries, 0, True
        if len(entries) > 1 or turn.limit > 1:
            if not (found := await self._find(turn)):
                return Retried()
            batch = list(self._batch_of(row for _, row in found))
            if len(batch) > 1:
                if (tries := await self._try_batch(batch)) is None:
                    return Retried(rest=entries)
                return Retried(tries, entries[found[len(batch) - 1][0] + 1 :])
            index, can_share = found[0][0], bool(batch)
        for one in (tries := await self._try_alone(entries[index])):
            fits = can_share and one.finished and not one.is_ignored
            self._sizes.finished(1, has_failed=not fits)
        return Retried(tries, entries[index + 1 :])

    async def _find(self, turn: Turn) -> list[tuple[int, Row]]:
        """Return a turn's messages in order, each with the index of its entry."""
        if applied := [one for one in turn.entries if isinstance(one, Row)]:
            return await self._stored.find_followers(applied, turn.limit)
        ids = [one.event_id for one in turn.entries if isinstance(one, Due)]
        return await self._stored.find_untried(ids)

    def _batch_of(self, rows: Iterable[Row]) -> Iterator[Row]:
        """Yield the rows up to the first that must run alone, or would not fit."""
        counts = Counter[str | None]()
        for row in rows:
            counts[name := row.message.type] += 1
            fits = counts[name] <= self._fitting_by_type.get(name, 1)
            if not (fits and self._can_share(row)):
                return
            yield row

    def _can_share(self, row: Row) -> bool:
        handler = handlers.look_up(self._processor.handler, row.message)
        has_id = not row.message.event_id.startswith(SUBSTITUTE_ID)
        return row.is_untried and has_id and handler not in (None, handlers.hold)

    async def _try_batch(self, rows: list[Row]) -> list[_Try] | None:
        """Return None if the batch has failed, which counts against no message."""
        by_id = {row.message.event_id: row for row in rows}
        claimed = await self._stored.claim_untried(list(by_id))
        if not (ids := [name for name in by_id if name in claimed]):
            return []
        batch = [Arrival(name, by_id[name].message) for name in ids]
        async with self._ending_on_cancel(ids):
            results = await attempt_batch(self._processor, batch, self._sizes)
        outcomes = dict(zip(ids, results, strict=False))
        left = [name for name in ids if outcomes.get(name, "waiting") == "waiting"]
        await self._stored.end_tries(left)
        applied = [name for name, result in outcomes.items() if result == "applied"]
        return [_Try(name, by_id[name]) for name in applied] if results else None

    async def _try_alone(self, entry: Entry) -> list[_Try]:
        if isinstance(entry, Due):
            row = await self._stored.claim(entry.event_id)
        else:
            row = await self._stored.find_next(entry)
        return [await self._try(row)] if row else []

    async def _try(self, row: Row) -> _Try:
        processor, stored = self._processor, self._stored
        arrival = Arrival(event_id := row.message.event_id, row.message)
        if row.is_fatal:
            await stored.park_fatal(arrival)
            return _Try(event_id)
        try:
            async with self._ending_on_cancel([event_id]):
                result = await processor.attempt(arrival)
        except Exception as error:  # noqa: BLE001 - raised again, unless it is transient
            try:
                await processor.tolerate(error, event_id)
            finally:
                with suppress(Exception):  # an outage then counts as one death
                    await stored.end_tries([event_id])
            if row.is_retrying or has_failed_to_take(error):
                until = time.monotonic() + _AFTER_TRANSIENT_S
                return _Try(event_id, stall=_Stall(repr(error), until))
            # The message is parked already, so counting this only lengthens its pause.
            await stored.count_failure(arrival, error)
            return _Try(event_id)
        if result == "waiting":
            await stored.end_tries([event_id])
        if result == "skipped":
            return _Try(event_id, row, is_ignored=True)
        return _Try(event_id, row if result == "applied" else None)

    @asynccontextmanager
    async def _ending_on_cancel(self, ids: list[str]) -> AsyncIterator[None]:
        try:
            yield
        except asyncio.CancelledError:  # a stop, not a death
            with suppress(Exception):
                await asyncio.wait_for(self._stored.end_tries(ids), _END_TRY_S)
            raise


def _key_of(entry: Entry) -> object:
    if isinstance(entry, Row):
        return entry.message.ordered_by
    return (entry.event_id,) if entry.key is None else entry.key


def _may_batch(entry: Entry | None) -> bool:
    return isinstance(entry, Row) or bool(entry and entry.is_untried)
