"""Retries stored messages: all of them for an operator, or those that are due."""

import time
from collections import defaultdict, deque
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple
lazy import asyncio

from walferry.inbox.message import Arrival
from walferry.inbox.processing.single import has_failed_to_take
from walferry.inbox.stored import failures
from walferry.inbox.stored.queries import SUSPECTS, Row, StoredMessages
from walferry.transactions import committed
lazy from walferry.inbox.processing.single import Processor
lazy from walferry.inbox.stored.failures import ParkedMessage

_AFTER_TRANSIENT_S: Final = 4.0
_END_TRY_S: Final = 1.0


class _Stall(NamedTuple):
    """A transient error that is not counted, and therefore not stored."""

    error: str
    until: float


class Retried(NamedTuple):
    """What became of a try: the message if it is finished, or its transient error."""

    event_id: str | None = None
    finished: Row | None = None
    stall: _Stall | None = None
    is_ignored: bool = False


class Turn(NamedTuple):
    """A retry that may start: of a due id, or of a finished message's successor."""

    key: object
    due: str | Row


class DueMessages:
    """A queue of the messages whose pause is over, and of those behind them.

    It hands out one turn per key at a time, as a second would only wait for the first.
    Call :meth:`start`, :meth:`retry` and :meth:`note`, and :meth:`end` in any case.
    Only :meth:`retry` may run in another thread.

    Attributes:
        running: the keys whose turn has not ended.

    """

    def __init__(self, processor: Processor, stored: StoredMessages) -> None:
        self._processor = processor
        self._stored = stored
        self._by_key = defaultdict[object, deque[str | Row]](deque)
        self._ready = deque[object]()  # the keys of _by_key that are not running
        self._stalled: dict[str, _Stall] = {}
        self._is_trying_suspect = False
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
        return self._is_trying_suspect or (
            bool(self._ready)
            and self._ready[0] == SUSPECTS
            and isinstance(self._by_key[SUSPECTS][0], str)
        )

    def replace(self, due: Sequence[tuple[str, str | None]]) -> None:
        """Take the due ids, each with its ordering key, from a new scan."""
        now, listed = time.monotonic(), {event_id for event_id, _ in due}
        paused = {name for name, stall in self._stalled.items() if stall.until > now}
        for event_id in self._stalled.keys() - paused - listed:
            del self._stalled[event_id]
        self._by_key.clear()
        for event_id, key in due:
            if event_id not in paused:
                self._by_key[(event_id,) if key is None else key].append(event_id)
        self._ready = deque(key for key in self._by_key if key not in self.running)

    def clear(self) -> None:
        self.replace([])
        self._stalled.clear()

    def start(self) -> Turn:
        self._is_trying_suspect = self.has_suspect
        self.running.add(key := self._ready.popleft())
        return Turn(key, self._by_key[key].popleft())

    def note(self, turn: Turn, retried: Retried) -> ParkedMessage | None:
        """Take in a try; return its message if that was applied."""
        event_id, finished, stall, is_ignored = retried
        if event_id is not None:
            self._stalled.pop(event_id, None)
            if stall:
                self._stalled[event_id] = stall
        if finished and finished.message.ordered_by is not None:
            self._by_key[turn.key].appendleft(finished)
        return finished.message if finished and not is_ignored else None

    def end(self, turn: Turn) -> None:
        self._is_trying_suspect = False
        self.running.remove(key := turn.key)
        if not (rest := self._by_key[key]):
            del self._by_key[key]
        elif isinstance(rest[0], Row):  # a key that is on the move goes on
            self._ready.appendleft(key)
        else:
            self._ready.append(key)

    async def retry(self, turn: Turn) -> Retried:
        """Try one message, unless another instance has."""
        processor, stored, due = self._processor, self._stored, turn.due
        lookup = stored.claim(due) if isinstance(due, str) else stored.find_next(due)
        row = await lookup
        if not row:
            return Retried()
        arrival = Arrival(event_id := row.message.event_id, row.message)
        if row.is_fatal:
            await stored.park_fatal(arrival)
            return Retried(event_id)
        try:
            result = await processor.attempt(arrival)
        except Exception as error:  # noqa: BLE001 - raised again, unless it is transient
            try:
                await processor.tolerate(error, event_id)
            finally:
                with suppress(Exception):  # an outage then counts as one death
                    await stored.end_try(event_id)
            if row.is_retrying or has_failed_to_take(error):
                until = time.monotonic() + _AFTER_TRANSIENT_S
                return Retried(event_id, stall=_Stall(repr(error), until))
            # The message is parked already, so counting this only lengthens its pause.
            await stored.count_failure(arrival, error)
            return Retried(event_id)
        except asyncio.CancelledError:  # a stop, not a death
            with suppress(Exception):
                await asyncio.wait_for(stored.end_try(event_id), _END_TRY_S)
            raise
        if result == "waiting":
            await stored.end_try(event_id)
        if result == "skipped":
            return Retried(event_id, row, is_ignored=True)
        return Retried(event_id, row if result == "applied" else None)


async def retry_due(processor: Processor) -> int:
    """Try the messages whose pause is over, and those that waited behind them.

    Returns how many were applied. A transient error, such as an outage of the database,
    ends the pass early.
    """
    processor.require_no_transaction()
    stored = StoredMessages(processor)
    due, applied = DueMessages(processor, stored), 0
    try:
        due.replace(await stored.list_due(1000))
        while due:
            turn = due.start()
            applied += bool(due.note(turn, await due.retry(turn)))
            due.end(turn)
    except Exception as error:  # noqa: BLE001 - raised again, unless it is transient
        await processor.tolerate(error)
    return applied


async def retry_all(processor: Processor) -> int:
    """Try each stored message once, in order; return how many were applied."""
    processor.require_no_transaction()
    blocked: set[tuple[str, str]] = set()
    total = 0
    # Repeat, because a running consumer keeps parking new messages until all parked
    # messages of their key are applied.
    while applied := await _retry_pass(processor, blocked):
        total += applied
    return total


async def _retry_pass(processor: Processor, blocked: set[tuple[str, str]]) -> int:
    applied, store = 0, processor.store
    for event_id, key, stays_held in await StoredMessages(processor).list_all():
        is_keyed = store.by_key and key is not None
        queue = ("key", key) if is_keyed else ("id", event_id)
        if stays_held or queue in blocked:
            blocked.add(queue)
            continue
        lookup = failures.find(store, event_id)
        if message := await committed(processor.database, lookup):
            try:
                result = await processor.attempt(Arrival(event_id, message))
            except Exception as error:  # noqa: BLE001 - raised again, unless transient
                await processor.tolerate(error, event_id, needs_database=True)
                result = "parked"
            applied += result == "applied"
            if result in {"parked", "retrying", "waiting"}:
                blocked.add(queue)
    return applied
