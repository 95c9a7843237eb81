"""A base class for sinks that send each event in a request of its own.

It provides bounded concurrency, order per key, backoff, and the rejection of single
events while the others keep flowing.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from abc import abstractmethod
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice, takewhile
from typing import TYPE_CHECKING, Final, Self, TypeAlias

import structlog

from cdc.errors import RecordRefused, SinkUnavailable, SinkUncertain
from cdc.outbox.event import reference_of
from cdc.sinks.interface import PartialDelivery, Sink, Taken, Withdrawn
from cdc.sinks.key_queues import KeyQueue, KeyQueues
from slots.text import counted

if TYPE_CHECKING:
    from collections.abc import Coroutine, Sequence
    from typing import Any

    from cdc.errors import CdcError
    from cdc.outbox import Event, EventBatch
    from cdc.sinks.interface import Delivery, RejectionHandler

OUTAGE_KEYS: Final = 10
"""When this many keys have failed and none has succeeded since, it is an outage."""

_FIRST_DELAY_S: Final = 0.1
_OUTAGE_PAUSE_S: Final = 1.0
"""During an outage, each round of requests is followed by this pause."""

_MAX_FLOWING: Final = 5000
"""Backpressure: more queued events would only cost memory."""

_MAX_TOPICS: Final = 1000
"""Topics come from rows, so the counts for the status page need a bound."""

_log = structlog.get_logger("cdc.sinks")


class Throttled(SinkUnavailable):
    """The destination asks for no requests, of any key, for ``seconds``."""

    def __init__(self, message: str, seconds: float) -> None:
        super().__init__(message)
        self.seconds = seconds


@dataclass(slots=True, eq=False)
class _Batch:
    """The events of a published batch that are not yet delivered or rejected."""

    number: int
    delivery: PartialDelivery
    events: int
    size_bytes: int
    has_progressed: bool = False

    def report_progress(self) -> None:
        """Report the undelivered events and bytes, so that the relay can read more."""
        if self.has_progressed and self.delivery.on_progress is not None:
            self.has_progressed = False
            self.delivery.on_progress(self.events, self.size_bytes)


_Queue: TypeAlias = KeyQueue[_Batch]


class Sender(Sink):
    """A sink that only has to implement :meth:`send`.

    Attributes:
        concurrency: the limit on requests in flight; each key has at most one.
        timeout_s: the time limit of one call of :meth:`send`.
        max_delay_s: the longest backoff between two attempts.
        max_attempts: an event is rejected after this many ``SinkUncertain`` failures
            during which other keys succeeded. 0 means never.

    """

    concurrency: int = 16
    timeout_s: float = 30.0
    max_delay_s: float = 30.0
    max_attempts: int = 20

    orders_across_topics = True
    preferred_batch_bytes = 64 << 10
    _session: _Session | None = None

    @abstractmethod
    async def send(self, event: Event) -> None:
        """Send one event, and return once the destination has it durably.

        Raises:
            RecordRefused: the destination will never accept this event.
            SinkUncertain: this attempt failed, possibly because of the event.
            SinkUnavailable: it failed, and the event is not to blame.
            Throttled: like SinkUnavailable, and all keys must wait.
            SinkDenied: the credentials were refused. This ends the session, as does
                any other exception.

        """

    async def connect(self) -> None:
        """Prepare for :meth:`send`, at the start of each session."""

    async def disconnect(self) -> None:
        """Release what :meth:`connect` acquired, in bounded time."""

    async def __aenter__(self) -> Self:
        await self.connect()
        self.taken = taken = dict(self.taken)
        self._session = _Session(self, taken)
        return self

    async def __aexit__(self, *exc: object) -> None:
        session, self._session = self._session, None
        self.is_leader, self.before_send = False, None
        try:
            if session is not None:
                await session.close()
        finally:
            await self.disconnect()

    async def publish(self, batch: EventBatch) -> Delivery:
        """Queue a batch; waits while many events are queued already."""
        if self._session is None:
            raise SinkUnavailable("the sink is not connected")
        return await self._session.publish(batch)

    def wind_down(self, limit_s: float) -> None:
        """Finish partly sent batches if time allows; fail the rest with Withdrawn."""
        if self._session is not None:
            self._session.wind_down(limit_s)

    @property
    def troubles(self) -> Sequence[str]:
        """One line while any key has failed repeatedly."""
        return () if self._session is None else self._session.troubles


class _Session:
    """The queues and tasks of a sender, from entering it to leaving it."""

    def __init__(self, sink: Sender, taken: dict[str, Taken]) -> None:
        self._sink = sink
        self._taken = taken
        self._loop = asyncio.get_running_loop()
        self._queues: KeyQueues[_Batch] = KeyQueues()
        self._batches: dict[int, _Batch] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._timers: dict[object, asyncio.TimerHandle] = {}
        self._has_room = asyncio.Event()
        self._failure: Exception | None = None
        # The sequence numbers of the newest batch accepted, and of the newest started.
        self._published = self._started = 0
        self._last_batch = math.inf  # batches with a higher number are withdrawn
        self._in_flight = self._delivered = 0
        self._paused_until = 0.0
        self._failed_keys: set[object] = set()  # since the last delivery
        self._suspects: dict[_Queue, tuple[float, RecordRefused]] = {}
        self._delayed: dict[_Queue, CdcError] = {}

    @property
    def troubles(self) -> Sequence[str]:
        if not self._delayed:
            return ()
        queue, error = next(iter(self._delayed.items()))
        keys, event = counted(len(self._delayed), "key"), queue.events[0].event
        which = f"event {event.event_id} of topic {event.topic}"
        return (f"retrying {keys}; {which}: {error}",)

    @property
    def _is_outage(self) -> bool:
        return len(self._failed_keys) >= OUTAGE_KEYS

    async def publish(self, batch: EventBatch) -> Delivery:
        while self._queues.flowing > _MAX_FLOWING and self._is_accepting:
            self._has_room.clear()
            await self._has_room.wait()
        if self._failure is not None:
            raise self._failure
        self._published += 1
        size_bytes = sum(event.size_bytes for event in batch.events)
        own = _Batch(self._published, PartialDelivery(), len(batch.events), size_bytes)
        self._batches[own.number] = own
        if own.number > self._last_batch:
            self._abandon(own, Withdrawn())
            return own.delivery
        handler, scope = self._sink.rejection_handler, self._sink.order_scope
        withheld = []
        for event in batch.events:
            if handler is not None and handler.withhold(event):
                withheld.append((event, own))
            elif event.key is None:
                self._queues.add(None, event, own)
            else:
                key = scope(event.topic, event.headers), event.key
                self._queues.add(key, event, own)
        if withheld:
            self._spawn(self._settle_rejected(withheld))
        self._dispatch()
        return own.delivery

    @property
    def _is_accepting(self) -> bool:
        return self._failure is None and self._last_batch == math.inf

    def wind_down(self, limit_s: float) -> None:
        if self._is_accepting:
            # The position cannot pass a partly sent batch, so finishing those avoids
            # duplicates. The other half of the time is for storing the position.
            self._withdraw_after(self._started)
            due = self._loop.call_later(limit_s / 2, self._withdraw_after, 0)
            self._timers["stop"] = due

    def _withdraw_after(self, number: int) -> None:
        self._last_batch = number
        # Batches with a failed attempt are not withdrawn. Their outcome may be unknown,
        # so they are reported as unacknowledged.
        failing = {queue.events[0].batch for queue in self._queues if queue.failures}
        for batch in [*self._batches.values()]:
            if batch.number > number and batch not in failing:
                self._abandon(batch, Withdrawn())
        self._has_room.set()

    async def close(self) -> None:
        self._fail(SinkUncertain("the sink was closed with events unacknowledged"))
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _fail(self, error: Exception) -> None:
        self._failure = self._failure or error
        for timer in self._timers.values():
            timer.cancel()
        for task in self._tasks:
            task.cancel()
        for batch in [*self._batches.values()]:
            self._abandon(batch, self._failure)
        self._has_room.set()

    def _abandon(self, batch: _Batch, error: Exception) -> None:
        del self._batches[batch.number]
        if not batch.delivery.done():
            batch.delivery.set_exception(error)
            batch.delivery.exception()  # nobody may be left to await it

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(work, name="sender")
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and isinstance(error := task.exception(), Exception):
            self._fail(error)

    def _dispatch(self) -> None:
        """Start a worker for each ready key, up to the limit."""
        while self._in_flight < self._sink.concurrency and (queue := self._next()):
            self._in_flight += 1
            self._spawn(self._work(queue))

    def _next(self) -> _Queue | None:
        if self._failure is not None or "pause" in self._timers:
            return None
        # In a suspected outage, prefer untried events: if one succeeds, the failures
        # were caused by individual events instead.
        while queue := self._queues.take(fresh_first=self._is_outage):
            if queue.events[0].batch.number <= self._last_batch:
                return queue
        return None

    async def _work(self, queue: _Queue | None) -> None:
        try:
            while queue is not None:
                await self._attempt(queue)
                queue = self._next()
                self._dispatch()
        except Exception as exc:  # noqa: BLE001 - raised by every delivery
            self._fail(exc)  # at once, before another worker starts a request
            return
        self._in_flight -= 1
        if not self._in_flight and not self._queues.has_fresh:
            # No other request remains that could reveal an outage, so treat the pending
            # rejections as real.
            self._confirm_rejections(math.inf)

    async def _attempt(self, queue: _Queue) -> None:
        sink, (_, event, batch) = self._sink, queue.events[0]
        if sink.before_send is not None:
            sink.before_send()
        self._started = max(self._started, batch.number)
        started_at = time.monotonic()
        try:
            async with asyncio.timeout(sink.timeout_s):
                await sink.send(event)
        except TimeoutError:
            late = SinkUncertain(f"no response within {sink.timeout_s:g} s")
            self._failed(queue, late)
        except (RecordRefused, SinkUncertain, SinkUnavailable) as exc:
            self._failed(queue, exc)
        else:
            self._delivered += 1
            self._failed_keys.clear()
            self._count(event.topic)
            self._advance(queue, 1)
            self._settle(event, batch)
            if self._suspects:
                self._confirm_rejections(started_at)

    def _count(self, topic: str) -> None:
        before = self._taken.get(topic)
        if before is not None or len(self._taken) < _MAX_TOPICS:
            self._taken[topic] = Taken(before.events + 1 if before else 1, time.time())

    def _advance(self, queue: _Queue, count: int) -> list[tuple[Event, _Batch]]:
        if self._delayed.pop(queue, None) is not None and not self._delayed:
            _log.info("delivery_resumed")
        done = self._queues.advance(queue, count)
        if self._queues.flowing <= _MAX_FLOWING:
            self._has_room.set()
        return [(one.event, one.batch) for one in done]

    def _settle(self, event: Event, batch: _Batch) -> None:
        batch.events -= 1
        batch.size_bytes -= event.size_bytes
        batch.has_progressed = True
        if batch.delivery.done():
            return
        if not batch.events:
            del self._batches[batch.number]
            batch.delivery.set_result(None)
        elif self._delayed:
            # Otherwise one stuck event would keep its whole batch in the window.
            batch.report_progress()

    def _failed(self, queue: _Queue, error: CdcError) -> None:
        self._queues.fail(queue)
        self._has_room.set()
        others_succeed = queue.failures > 1 and self._delivered > queue.deliveries_seen
        queue.deliveries_seen = self._delivered
        if isinstance(error, SinkUncertain):
            queue.own_failures += others_succeed
            if 0 < self._sink.max_attempts <= queue.own_failures:
                attempts = counted(queue.failures, "attempt")
                error = RecordRefused(f"{error}, in {attempts}, while others succeeded")
        if not isinstance(error, RecordRefused):
            self._back_off(queue, error)
        elif queue.was_rejected and others_succeed:
            # Reject at once, or many bad events would look like an outage each round.
            self._reject(queue, error)
            return
        else:
            self._require_handler(queue, error)
            # Defer the rejection: if every key is rejected, it is an outage.
            self._suspects[queue] = time.monotonic(), error
        queue.was_rejected = isinstance(error, RecordRefused)
        self._slow_down(queue, error)

    def _slow_down(self, queue: _Queue, error: CdcError) -> None:
        """Pause all keys if the destination asks for it, or seems to be down."""
        if not self._is_outage:
            self._failed_keys.add(queue.key)
        if isinstance(error, Throttled):
            self._pause(error.seconds)
        if self._is_outage:
            self._pause(_OUTAGE_PAUSE_S)
            while self._suspects:
                suspect, (_, refusal) = self._suspects.popitem()
                self._back_off(suspect, refusal)

    def _require_handler(self, queue: _Queue, error: RecordRefused) -> RejectionHandler:
        """Return the rejection handler, if it accepts the key's first event.

        Otherwise raises RecordRefused, which ends the session.
        """
        event, handler = queue.events[0].event, self._sink.rejection_handler
        if handler is None or not handler.accepts(event):
            refusal = RecordRefused(_reason(event, error), hint=error.hint)
            refusal.event_position = reference_of(event.headers)
            raise refusal from error
        return handler

    def _confirm_rejections(self, before: float) -> None:
        """Make final the rejections that happened before the time ``before``.

        A later request has succeeded, so the destination is not rejecting everything.
        """
        for queue, (at, error) in [*self._suspects.items()]:
            if at < before:
                del self._suspects[queue]
                self._reject(queue, error)

    def _reject(self, queue: _Queue, error: RecordRefused) -> None:
        """Hand a key's first event to the relay, with the later events it blocks."""
        handler, event = self._require_handler(queue, error), queue.events[0].event
        handler.reject(event, _reason(event, error))
        successors = (one.event for one in islice(queue.events, 1, None))
        count = 1 + len([*takewhile(handler.withhold, successors)])
        self._spawn(self._settle_rejected(self._advance(queue, count)))
        self._dispatch()

    async def _settle_rejected(self, events: Sequence[tuple[Event, _Batch]]) -> None:
        """Count rejected events as done, once the relay has stored them."""
        if self._sink.rejection_handler is not None:
            await self._sink.rejection_handler.flush()
            for event, batch in events:
                if batch.delivery.on_rejected is not None:
                    batch.delivery.on_rejected()
                self._settle(event, batch)

    def _back_off(self, queue: _Queue, error: CdcError) -> None:
        if queue.failures > 1 or self._is_outage or isinstance(error, Throttled):
            is_first = not self._delayed
            self._delayed[queue] = error
            if is_first:
                _log.warning(
                    "delivery_delayed", trouble=self.troubles[0], remedy=error.hint
                )
                for batch in self._batches.values():
                    batch.report_progress()
        limit_s = _FIRST_DELAY_S * 2 ** min(queue.failures - 1, 30)
        delay_s = min(limit_s, self._sink.max_delay_s) * random.uniform(0.5, 1)  # noqa: S311
        self._timers[queue] = self._loop.call_later(delay_s, self._retry, queue)

    def _retry(self, queue: _Queue) -> None:
        del self._timers[queue]
        self._queues.retry(queue)
        self._dispatch()

    def _pause(self, seconds: float) -> None:
        self._paused_until = max(self._paused_until, self._loop.time() + seconds)
        with suppress(KeyError):
            self._timers["pause"].cancel()
        self._timers["pause"] = self._loop.call_at(self._paused_until, self._resume)

    def _resume(self) -> None:
        del self._timers["pause"]
        self._dispatch()


def _reason(event: Event, error: RecordRefused) -> str:
    return f"event {event.event_id} was rejected: {error}"
