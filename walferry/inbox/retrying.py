"""Retries stored messages: all of them for an operator, or those that are due."""

from __future__ import annotations

import time
from collections import deque
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from walferry.inbox import failures
from walferry.inbox.message import Arrival
from walferry.inbox.stored import Row, StoredMessages
from walferry.transactions import committed

if TYPE_CHECKING:
    from collections.abc import Coroutine

    from walferry.inbox.failures import ParkedMessage
    from walferry.inbox.processing import Processor

_AFTER_TRANSIENT_S: Final = 4.0


class _Stall(NamedTuple):
    """A transient error of a message with attempts left, which is not stored."""

    error: str
    until: float


class Retried(NamedTuple):
    """What became of a try: the message if it was applied, or its transient error."""

    event_id: str | None = None
    applied: Row | None = None
    stall: _Stall | None = None


class DueMessages:
    """A queue of the messages whose pause is over, and of those behind them.

    Its coroutines change nothing here, so they may run in any thread.
    """

    def __init__(self, processor: Processor, stored: StoredMessages) -> None:
        self._processor = processor
        self._stored = stored
        # A due id, or an applied message whose successor is next.
        self._queue = deque[str | Row]()
        self._stalled: dict[str, _Stall] = {}

    def __bool__(self) -> bool:
        return bool(self._queue)

    @property
    def error(self) -> str | None:
        """The transient error that holds up a message with attempts left, if any."""
        return next((stall.error for stall in self._stalled.copy().values()), None)

    def replace(self, ids: list[str]) -> None:
        now, listed = time.monotonic(), set(ids)
        paused = {one for one, stall in self._stalled.items() if stall.until > now}
        for event_id in self._stalled.keys() - paused - listed:
            del self._stalled[event_id]
        self._queue = deque(one for one in ids if one not in paused)

    def clear(self) -> None:
        self._queue.clear()
        self._stalled.clear()

    def retry_next(self) -> Coroutine[Any, Any, Retried]:
        """Try one message, unless another instance has; pass the result to note()."""
        return self._retry(self._queue.popleft())

    def note(self, retried: Retried) -> ParkedMessage | None:
        """Take in a try; return its message if that was applied."""
        event_id, applied, stall = retried
        if event_id is not None:
            self._stalled.pop(event_id, None)
            if stall:
                self._stalled[event_id] = stall
        if applied and applied.message.ordered_by is not None:
            self._queue.appendleft(applied)
        return applied.message if applied else None

    async def _retry(self, due: str | Row) -> Retried:
        processor, stored = self._processor, self._stored
        row = await (
            stored.claim(due) if isinstance(due, str) else stored.find_next(due)
        )
        if not row:
            return Retried()
        arrival = Arrival(event_id := row.message.event_id, row.message)
        try:
            result = await processor.attempt(arrival)
        except Exception as error:  # noqa: BLE001 - raised again, unless it is transient
            await processor.tolerate(error, event_id)
            if row.is_retrying:
                until = time.monotonic() + _AFTER_TRANSIENT_S
                return Retried(event_id, stall=_Stall(repr(error), until))
            # The message is parked already, so counting this only lengthens its pause.
            await stored.count_failure(arrival, error)
            return Retried(event_id)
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
            applied += bool(due.note(await due.retry_next()))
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
    listing = failures.stored_ids(store)
    for event_id, key in await committed(processor.database, listing):
        is_keyed = store.by_key and key is not None
        queue = ("key", key) if is_keyed else ("id", event_id)
        if queue in blocked:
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
