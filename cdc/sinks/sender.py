"""A base class for sinks that send each event in a request of its own.

It provides order per key, backoff, and the rejection of single events while the others
keep flowing. ``key_queues`` chooses what to send, ``rate_limit`` how fast, and
``rejection_rules`` when to give up on an event.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from abc import abstractmethod
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Final, Self, TypeAlias

import structlog

from cdc.errors import RecordRefused, SinkUnavailable, SinkUncertain
from cdc.outbox.event import position_of, reference_of
from cdc.sinks.failures import Busy, Throttled, TimedOut
from cdc.sinks.interface import (
    DelayReason,
    PartialDelivery,
    Sink,
    TopicCount,
    Withdrawn,
)
from cdc.sinks.key_queues import MAX_TOPICS, OUTAGE_KEYS, KeyQueue, KeyQueues, Topic
from cdc.sinks.rejection_rules import (
    LASTING_S,
    counts_against_event,
    is_rejected,
    stays_parked,
)
from slots.text import counted

if TYPE_CHECKING:
    from collections.abc import Coroutine, Sequence
    from typing import Any

    from cdc.errors import CdcError
    from cdc.outbox import Event, EventBatch
    from cdc.sinks.interface import Delivery, RejectionHandler

__all__ = ["OUTAGE_KEYS", "Sender", "Throttled"]

_BUSY_PATIENCE_S: Final = 3.0
"""Shorter waits are normal behind a rate limiter, so they are not reported."""

_SLOWED_LOG_INTERVAL_S: Final = 60.0

_MAX_QUEUED: Final = 5000
"""While every connection is busy, more queued events would only cost memory."""

_PROGRESS_S: Final = 1.0
"""How often unfinished batches report their delivered events."""

_MAX_TROUBLES: Final = 5

_log = structlog.get_logger("cdc.sinks")


@dataclass(slots=True, eq=False)
class _Batch:
    """Counts the events of a batch that are not yet delivered or rejected."""

    number: int
    delivery: PartialDelivery
    events: int
    size_bytes: int
    is_parked: bool
    has_progressed: bool = False

    def report_progress(self) -> None:
        """Tell the relay how many events and bytes remain, so that it can read more."""
        if self.has_progressed and self.delivery.on_progress is not None:
            self.has_progressed = False
            self.delivery.on_progress(self.events, self.size_bytes)


_Queue: TypeAlias = KeyQueue[_Batch]


class Sender(Sink):
    """A base class for sinks that send each event in a request of its own.

    A subclass only has to implement :meth:`send`. This class runs requests
    concurrently, retries failures, and keeps the events of each key in order.

    Attributes:
        concurrency: the maximum number of requests in flight. Each key has at most one
            request in flight. Fewer requests are sent at once after timeouts.
        timeout_s: the time limit of one call of :meth:`send`.
        max_delay_s: the longest backoff between two attempts.
        max_attempts: an event is rejected after this many ``SinkUncertain`` failures; 0
            means no limit. To rule out an outage, failures count only if other events
            of the topic succeed in between.
        is_recovering: true during a recovery, in which the relay publishes missed
            events from the outbox table.
        recovery_parks: whether a recovery parks rejected events, that is, sets them
            aside for a later retry.

    """

    concurrency: int = 16
    timeout_s: float = 30.0
    max_delay_s: float = 30.0
    max_attempts: int = 20

    is_recovering: bool = False
    recovery_parks: bool = False
    orders_across_topics = True
    preferred_batch_bytes = 64 << 10
    _session: _Session | None = None

    @abstractmethod
    async def send(self, event: Event) -> None:
        """Send one event, and return once the destination has stored it durably.

        Raises:
            RecordRefused: the destination will never accept this event.
            SinkUncertain: this attempt failed, possibly because of the event.
            SinkUnavailable: this attempt failed for a reason unrelated to the event.
                The event is retried without limit, while other topics continue.
            Busy: the destination cannot take the event now. The event is retried, and
                its topic is sent more slowly if this error is frequent.
            Throttled: the destination asks for a pause. The event is retried after the
                pause, and the events of other keys wait too.
            SinkDenied: the credentials were refused. This stops all sending, as does
                any exception that is not listed here.

        """

    async def connect(self) -> None:
        """Prepare for :meth:`send`, at the start of each session."""

    async def disconnect(self) -> None:
        """Release what :meth:`connect` acquired, in bounded time."""

    def ordering_key(self, event: Event) -> tuple[str, bytes] | None:
        """Return a key such that events with equal keys are sent in order.

        None means that the event may be sent in any order.
        """
        if event.key is None:
            return None
        return self.order_scope(event.topic, event.headers), event.key

    def failure_scope(self, event: Event) -> str:
        """Return the name of the group in which an event's failures are tracked.

        Events of one group share outage detection and rate limiting. By default the
        group is the topic.
        """
        return event.topic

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
        """Queue a batch of events for sending.

        This first waits for room if many events are already queued and all connections
        are busy.
        """
        if self._session is None:
            raise SinkUnavailable("the sink is not connected")
        return await self._session.publish(batch)

    def wind_down(self, limit_s: float) -> None:
        """Begin a shutdown that must end within ``limit_s``.

        Partly sent batches get half of that time to finish. Batches that were not
        started fail with Withdrawn, which leaves them to the next run.
        """
        if self._session is not None:
            self._session.wind_down(limit_s)

    def reject_waiting(self) -> None:
        """Stop retrying the events that have failed for some seconds, and reject them.

        This lets an operator unblock a recovery of missed events. Once the operator
        asks to set the failing events aside, the relay calls this method repeatedly.
        The cause of the failures does not matter.
        """
        if self._session is not None:
            self._session.reject_waiting()

    @property
    def troubles(self) -> Sequence[str]:
        """Status messages about delayed deliveries, one per affected topic."""
        return () if self._session is None else self._session.troubles

    @property
    def is_stalled(self) -> bool:
        """Whether several different events have failed since the last delivery."""
        return self._session is not None and self._session.is_stalled


class _Session:
    """A sender's queues and tasks, for the duration of one ``async with`` block."""

    def __init__(self, sink: Sender, taken: dict[str, TopicCount]) -> None:
        self._sink = sink
        self._taken = taken
        self._loop = asyncio.get_running_loop()
        self._queues = KeyQueues[_Batch](sink.concurrency, sink.failure_scope)
        self._batches: dict[int, _Batch] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._timers: dict[object, asyncio.TimerHandle] = {}
        self._has_room = asyncio.Event()
        self._failure: Exception | None = None
        # The sequence numbers of the newest batch accepted, and of the newest started.
        self._published = self._started = 0
        self._last_batch = math.inf  # batches with a higher number are withdrawn
        self._progress_due = 0.0
        self._new_failures = 0  # first attempts that failed since the last delivery
        self._delivered_at = self._slowed_logged_at = -math.inf
        self._paused_until = 0.0
        self._delayed: dict[Topic[_Batch], dict[_Queue, CdcError]] = {}

    @property
    def troubles(self) -> Sequence[str]:
        return tuple(map(self._trouble, islice(self._delayed, _MAX_TROUBLES)))

    @property
    def is_stalled(self) -> bool:
        is_flowing = self._loop.time() - self._delivered_at < _BUSY_PATIENCE_S
        return bool(self._delayed) and self._new_failures > 1 and not is_flowing

    @property
    def _is_full(self) -> bool:
        # While a connection is idle, the queued events all wait for their key or topic,
        # and the next batch may not. The relay's window bounds the memory then.
        queues = self._queues
        return queues.events > _MAX_QUEUED and queues.in_flight >= queues.limit.maximum

    async def publish(self, batch: EventBatch) -> Delivery:
        while self._is_full and self._is_accepting:
            self._has_room.clear()
            await self._has_room.wait()
        if self._failure is not None:
            raise self._failure
        self._published += 1
        own = _Batch(
            self._published,
            PartialDelivery(),
            len(batch.events),
            sum(event.size_bytes for event in batch.events),
            is_parked=batch.is_late,
        )
        self._batches[own.number] = own
        if own.number > self._last_batch:
            self._abandon(own, Withdrawn())
            return own.delivery
        handler, key_of = self._sink.rejection_handler, self._sink.ordering_key
        withheld = []
        for event in batch.events:
            if handler is not None and handler.withhold(event):
                withheld.append((event, own))
            else:
                self._queues.add(key_of(event), event, own)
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
        """Start a task for each key with a ready event, up to the concurrency limit."""
        while queue := self._next():
            self._spawn(self._work(queue))
        while self._queues.waiting:
            self._wake_at(*self._queues.waiting.popitem())
        if not self._has_room.is_set() and not self._is_full:
            self._has_room.set()

    def _next(self) -> _Queue | None:
        if self._failure is not None or None in self._timers:  # all topics are paused
            return None
        while queue := self._queues.take(self._loop.time()):
            if queue.events[0].batch.number <= self._last_batch:
                return queue
            self._queues.release(queue)
        return None

    async def _work(self, queue: _Queue | None) -> None:
        try:
            while queue is not None:
                await self._attempt(queue)
                queue = self._next()
                self._dispatch()
        except Exception as exc:  # noqa: BLE001 - raised by every delivery
            self._fail(exc)  # at once, before another worker starts a request

    async def _attempt(self, queue: _Queue) -> None:
        sink, (_, event, batch) = self._sink, queue.events[0]
        if sink.before_send is not None:
            sink.before_send()
        self._started = max(self._started, batch.number)
        started_at = self._loop.time()
        try:
            async with asyncio.timeout_at(started_at + sink.timeout_s):
                await sink.send(event)
        except TimeoutError:
            error = TimedOut(f"no response within {sink.timeout_s:g} s")
            error.hint = sink.remedy_for(error) or error.hint
            self._failed(queue, error)
        except (RecordRefused, SinkUncertain, SinkUnavailable) as exc:
            self._failed(queue, exc)
        else:
            now = self._loop.time()
            self._queues.succeed(queue, is_slow=now - started_at > sink.timeout_s / 2)
            self._new_failures, self._delivered_at = 0, now
            self._count(event.topic)
            self._advance(queue)
            self._settle(event, batch)
            if now > self._progress_due:
                self._report_progress()

    def _count(self, topic: str) -> None:
        before = self._taken.get(topic)
        if before is not None or len(self._taken) < MAX_TOPICS:
            self._taken[topic] = TopicCount(
                before.events + 1 if before else 1, time.time()
            )

    def _advance(self, queue: _Queue) -> None:
        if queue.failures and (delayed := self._delayed.get(queue.topic)):
            delayed.pop(queue, None)
            if not delayed:
                del self._delayed[queue.topic]
            if not self._delayed:
                _log.info("delivery_resumed")
        self._queues.advance(queue)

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
            batch.report_progress()

    def _report_progress(self) -> None:
        """Tell the relay how much of each unfinished batch is still undelivered.

        Otherwise one stuck or busy key would make whole batches count against the
        relay's limit on unacknowledged events.
        """
        self._progress_due = self._loop.time() + _PROGRESS_S
        for batch in self._batches.values():
            batch.report_progress()

    def _failed(self, queue: _Queue, error: CdcError) -> None:
        number, _, batch = queue.events[0]
        now, topic = self._loop.time(), queue.topic
        is_final = isinstance(error, RecordRefused)
        # Neither parked events nor one key's oversized ones suggest an outage.
        witness = None if batch.is_parked else queue.key if is_final else number
        self._new_failures += not queue.failures
        self._queues.fail(queue, error, now, witness)
        if isinstance(error, RecordRefused):
            self._require_handler(queue, error)
        elif isinstance(error, Throttled) and error.topic_only:
            topic.paused_until = max(topic.paused_until, now + error.seconds)
        elif isinstance(error, Throttled):
            self._paused_until = max(self._paused_until, now + error.seconds)
            self._wake_at(None, self._paused_until)
        if self._gives_up(queue, error, now):
            self._reject(queue, _rejection(error, queue.failures))
        else:
            self._report_delay(queue, error, now)
            self._back_off(queue, error.seconds if isinstance(error, Busy) else 0.0)

    def _gives_up(self, queue: _Queue, error: CdcError, now: float) -> bool:
        """Return whether to stop retrying a key's first event after this error.

        If the event rather than the destination is to blame, this also counts the
        failure toward ``max_attempts``.
        """
        sink = self._sink
        if queue.events[0].batch.is_parked:
            waited_s = now - queue.failed_at
            return stays_parked(error, queue.failures, waited_s, sink.max_attempts)
        parks = sink.is_recovering and sink.recovery_parks
        if not counts_against_event(error, queue, recovery_parks=parks):
            return False
        queue.own_failures += 1
        return is_rejected(error, queue, sink.max_attempts)

    def reject_waiting(self) -> None:
        if self._failure is not None:
            return
        failed_by = self._loop.time() - LASTING_S
        for topic, delayed in [*self._delayed.items()]:
            lasting = {queue for queue in delayed if queue.failed_at <= failed_by}
            if not lasting:
                continue
            idle = self._queues.cancel_retries(topic, lasting)
            for queue in lasting.intersection(self._timers):
                self._timers.pop(queue).cancel()
                idle.append(queue)
            # A key with a request in flight is left for the next call.
            for queue in sorted(idle, key=lambda queue: queue.events[0].number):
                self._reject(queue, _rejection(delayed[queue], queue.failures))
        self._dispatch()

    def _require_handler(self, queue: _Queue, error: RecordRefused) -> RejectionHandler:
        """Return the handler that will park or skip the queue's rejected first event.

        Raises RecordRefused if the relay may not continue without the event, or has set
        no handler. That error stops all sending.
        """
        event, handler = queue.events[0].event, self._sink.rejection_handler
        if handler is None or not handler.accepts(event):
            raise RecordRefused(
                _reason(event, error),
                hint=error.hint,
                event_position=reference_of(event.headers),
                event_id=event.event_id,
            ) from error
        return handler

    def _reject(self, queue: _Queue, error: RecordRefused) -> None:
        """Give up on the first event in a key's queue, so the relay parks or skips it.

        If the key's later events must not overtake a parked event, they are removed
        from the queue and parked too.
        """
        handler, events = self._require_handler(queue, error), queue.events
        handler.reject(events[0].event, _reason(events[0].event, error))
        rejected = [events[0]]
        while len(events) > 1 and handler.withhold(events[1].event):
            rejected.append(self._queues.remove_successor(queue))
        self._advance(queue)
        self._spawn(
            self._settle_rejected([(event, batch) for _, event, batch in rejected])
        )

    async def _settle_rejected(self, events: Sequence[tuple[Event, _Batch]]) -> None:
        """Wait until rejected events are durably parked or skipped.

        Then count the events as finished, so that their batches can complete.
        """
        if self._sink.rejection_handler is not None:
            await self._sink.rejection_handler.flush()
            for event, batch in events:
                if batch.delivery.on_rejected is not None:
                    batch.delivery.on_rejected()
                self._settle(event, batch)

    def _report_delay(self, queue: _Queue, error: CdcError, now: float) -> None:
        """Show in the sink's status that a key's events are delayed by ``error``.

        Brief failures are left out, because a retry may soon succeed. A warning is
        logged when the first key of a topic becomes delayed.
        """
        topic = queue.topic
        if isinstance(error, Busy):
            is_lasting = now + error.seconds - queue.failed_at >= _BUSY_PATIENCE_S
            is_due = now - self._slowed_logged_at > _SLOWED_LOG_INTERVAL_S
            if topic.pace.interval_s and is_due:
                self._slowed_logged_at, name = now, queue.events[0].event.topic
                _log.info("delivery_slowed", topic=name, reason=str(error))
        else:
            is_lasting = queue.failures > 1 or isinstance(error, Throttled)
        if is_lasting or topic.is_down:
            is_first = topic not in self._delayed
            self._delayed.setdefault(topic, {})[queue] = error
            if is_first:
                trouble = self._trouble(topic)
                _log.warning("delivery_delayed", trouble=trouble, remedy=trouble.remedy)
                self._report_progress()

    def _trouble(self, topic: Topic[_Batch]) -> DelayReason:
        delayed = self._delayed[topic]
        queue, error = next(iter(delayed.items()))
        keys, event = counted(len(delayed), "key"), queue.events[0].event
        return DelayReason(
            f"retrying at least {keys}; event {event.event_id} of topic"
            f" {event.topic}: {error}",
            "; ".join(filter(None, (error.hint, _way_past(self._sink, queue, error)))),
        )

    def _back_off(self, queue: _Queue, asked_s: float) -> None:
        """Retry a key after its backoff, and no sooner than the destination asked."""
        jitter = random.random()  # noqa: S311
        backoff_s = min(queue.backoff_s, self._sink.max_delay_s) * (1 - jitter / 2)
        delay_s = max(backoff_s, asked_s + min(asked_s, 1) * jitter)
        self._timers[queue] = self._loop.call_later(delay_s, self._retry, queue)

    def _retry(self, queue: _Queue) -> None:
        del self._timers[queue]
        self._queues.retry(queue)
        self._dispatch()

    def _wake_at(self, topic: Topic[_Batch] | None, when: float) -> None:
        """Schedule the end of a topic's pause for the time ``when``.

        If ``topic`` is None, the pause to end is the one that applies to all topics.
        """
        if timer := self._timers.get(topic):
            timer.cancel()
        self._timers[topic] = self._loop.call_at(when, self._wake, topic)

    def _wake(self, topic: Topic[_Batch] | None) -> None:
        del self._timers[topic]
        if topic is not None:
            self._queues.offer(topic)
        self._dispatch()


def _way_past(sink: Sender, queue: _Queue, error: CdcError) -> str:
    """Return advice on how an operator can set aside (park) a key's failing event.

    The result is empty if that would not help, as when the destination is unreachable.
    """
    _, event, batch = queue.events[0]
    is_unreachable = isinstance(error, SinkUnavailable) and not isinstance(error, Busy)
    if is_unreachable or batch.is_parked:
        return ""
    # A topic may be down only because its last rows all belong to one failing tenant.
    if sink.is_recovering and (sink.taken or not queue.topic.is_down):
        return (
            "to continue without the waiting events, run this during the recovery:"
            " cdc parked park --all"
        )
    if queue.topic.is_down or not (position := position_of(event.headers)):
        return ""
    return (
        f"to continue without this event: cdc parked park {position} and restart the"
        " relay"
    )


def _rejection(error: CdcError, failures: int) -> RecordRefused:
    if isinstance(error, RecordRefused):
        return error
    return RecordRefused(f"{error}, in {counted(failures, 'attempt')}", hint=error.hint)


def _reason(event: Event, error: RecordRefused) -> str:
    return f"event {event.event_id} was rejected: {error}"
