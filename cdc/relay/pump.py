"""Moves batches from a source to a sink, and shuts down in order.

The *pump* is the loop that reads batches of events from a source and publishes them to
a sink. Batches are published in order and may be acknowledged in any order. The next
batch grows while the sink is busy, and reading pauses while the in-flight window is
full. Streaming, resnapshot and replay all use the same loop, :meth:`Pump.run`.

A position is stored only when every event before it is acknowledged, and the slot is
confirmed only up to the stored position. An error moves neither.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

from cdc.errors import (
    CdcError,
    DecodingFailed,
    Paused,
    SinkUncertain,
    StreamLost,
    TableAltered,
    Undelivered,
)
from cdc.outbox import batch_of
from cdc.parking.delivery import Retry
from cdc.position.window import SentBatch, Window
from cdc.relay.supervisor import uncancelled
from cdc.sinks import PartialDelivery, Withdrawn
from slots.errors import SlotError
from slots.text import counted

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from types import TracebackType
    from typing import Self

    from cdc.outbox import Event, EventBatch
    from cdc.parking.delivery import Parking, Publisher
    from cdc.position import LastTransaction, Position
    from cdc.relay.checkpoint import Checkpointer
    from cdc.relay.source import LiveSource, Source
    from cdc.runtime_state import RuntimeState
    from cdc.sinks import Delivery, Sink
    from slots.lsn import Lsn

T = TypeVar("T")

LINGER_THRESHOLD: Final = 2
"""With this many batches unacknowledged, the next one lingers to gather events."""

LINGER_S: Final = 0.005
MAX_LINGER_S: Final = 0.25
"""A batch lingers ``LINGER_S`` for each unacknowledged batch, up to this limit.

Most of a batch's cost is fixed, and a broker that accepts only a few batches at a time
would never catch up with many small ones.
"""

WAITING_BYTES: Final = 1024
"""The memory overhead of a batch that waits for an unavailable topic.

It counts against the window. Otherwise many small batches would use several times the
window's size in memory.
"""

LOST_GRACE_S: Final = 1.0
"""How long to wait for acknowledgements after the stream is lost."""

LAST_WRITE_S: Final = 5.0
"""The time limit for storing the position at the end of a failed session."""

MIN_LAST_WRITE_S: Final = 0.5
"""The time that the final write gets even if the shutdown grace period is used up."""

_US: Final = 1_000_000


class Pump:
    """Publishes a source's batches to a sink while the window has room.

    Use it as an async context manager, whose exit waits for all acknowledgements. A
    failed delivery ends the block, which raises the sink's first error.

    Args:
        source: provides the batches.
        sink: already open.
        window: tracks the batches in flight.
        acknowledged: called with the position up to which everything is acknowledged,
            the last transaction before it, and the batch that was just acknowledged
            (None if the position advanced without events).
        orders_across_topics: see :class:`cdc.sinks.Sink`.

    """

    def __init__(
        self,
        source: Source,
        sink: Publisher,
        window: Window,
        acknowledged: Callable[[Lsn, LastTransaction | None, SentBatch | None], None],
        *,
        orders_across_topics: bool = False,
    ) -> None:
        self._may_split = not orders_across_topics
        self._source = source
        self._sink = sink
        self._window = window
        self._acknowledged = acknowledged
        self._deliveries = asyncio.TaskGroup()
        # Each batch has its own queue and task. While a topic is unavailable, there is
        # one per topic instead: a task per waiting batch would use more memory than its
        # events.
        self._queues: dict[object, deque[tuple[Delivery, SentBatch, str]]] = {}
        self._has_room = asyncio.Event()
        self._failure: Exception | None = None
        self._is_lingering = False
        self._is_stopping = False
        self._has_withdrawn = False

    async def __aenter__(self) -> Self:
        await self._deliveries.__aenter__()
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        try:
            await self._deliveries.__aexit__(exc_type, exc, traceback)
        except ExceptionGroup as failed:
            failure = self._failure or failed.exceptions[0]
        else:
            return
        raise failure

    @property
    def linger_s(self) -> float:
        """How long the next batch may grow before it is sent."""
        count = self._window.unacknowledged
        return 0.0 if count < LINGER_THRESHOLD else min(count * LINGER_S, MAX_LINGER_S)

    def stop(self) -> None:
        """Make :meth:`run` return without publishing further batches."""
        self._is_stopping = True
        self._source.interrupt()

    async def run(self) -> None:
        """Publish batches until the source is exhausted or :meth:`stop` is called."""
        while not self._is_stopping:
            linger_s = self.linger_s
            self._is_lingering = linger_s > 0
            batch = await self._source.next_batch(linger_s=linger_s)
            self._is_lingering = False
            if batch is None:
                return
            if batch.events:
                await self._publish_batch(batch)
            if batch.position is not None:
                self._window.offer(batch.position)
                self._acknowledged(self._window.position, self._window.last, None)
            del batch  # free its events while they are in the CPU cache

    async def _publish_batch(self, batch: EventBatch) -> None:
        """Wait for room in the window, then publish a batch."""
        # Do not wait once the sink has abandoned a batch at shutdown: that batch's
        # space in the window is never freed.
        while self._window.is_full and not self._has_withdrawn:
            self._has_room.clear()
            await self._has_room.wait()
        is_waiting = bool(self._sink.troubles)
        is_split = is_waiting and self._may_split
        parts = _by_topic(batch) if is_split else [batch]
        for part in parts:
            sent = SentBatch(
                events=len(part.events),
                size_bytes=part.size_bytes + is_waiting * WAITING_BYTES,
                sent_at=time.monotonic(),
                committed_at_s=batch.committed_at_us / _US,
                transactions=part.transactions,
                rejected=part.refused,
                last=part.last_transaction,
            )
            # Track the batch before publishing it, so that the confirmed position
            # cannot move past it.
            self._window.add(sent)
            first = part.events[0]
            accepted = self._sink.publish(part)
            delivery = await self._await_sink(accepted, sent, first.event_id)
            own = delivery.delivery if isinstance(delivery, Retry) else delivery
            if isinstance(own, PartialDelivery):
                own.on_progress = partial(self._shrink, sent)
                own.on_rejected = partial(_count_rejected, sent)
            queue_of = first.topic if is_split else sent
            queue = self._queues.get(queue_of)
            if queue is None:
                queue = self._queues[queue_of] = deque()
                self._deliveries.create_task(self._settle(queue_of), name="delivery")
            queue.append((delivery, sent, first.event_id))

    def _shrink(self, sent: SentBatch, events: int, size_bytes: int) -> None:
        """Free the window space of the events of a batch that are already delivered.

        The batch's other events are still waiting for the sink.
        """
        done = self._window.shrink(sent, events, size_bytes + WAITING_BYTES)
        self._has_room.set()
        self._acknowledged(self._window.position, self._window.last, done)

    async def _settle(self, queue_of: object) -> None:
        """Await a queue's deliveries in order, including those appended meanwhile."""
        queue = self._queues[queue_of]
        while queue:
            delivery, sent, first_id = queue.popleft()
            if not await self._await_sink(self._completes(delivery), sent, first_id):
                self._has_withdrawn = True
                self._has_room.set()
                continue
            self._window.acknowledge(sent)
            self._has_room.set()
            self._acknowledged(self._window.position, self._window.last, sent)
            if self._is_lingering and not self.linger_s:
                self._source.interrupt()
        del self._queues[queue_of]

    async def _completes(self, delivery: Delivery) -> bool:
        """Await a delivery; return False if the sink abandoned it at shutdown."""
        try:
            await delivery
        except Withdrawn:
            if not self._is_stopping:
                raise
            return False
        return True

    async def _await_sink(
        self, asked: Awaitable[T], sent: SentBatch, first_id: str
    ) -> T:
        """Await the sink, and remember its first error."""
        try:
            what = f"the delivery of {counted(sent.events, 'event')} from {first_id} on"
            return await uncancelled(asked, what)
        except Exception as exc:
            self._failure = self._failure or exc
            raise


def _count_rejected(sent: SentBatch) -> None:
    sent.rejected += 1


def _by_topic(batch: EventBatch) -> list[EventBatch]:
    """Split a batch by topic. The last part carries the batch's position."""
    topics: dict[str, list[Event]] = {}
    for event in batch.events:
        topics.setdefault(event.topic, []).append(event)
    parts = [
        replace(batch_of(events), is_late=batch.is_late) for events in topics.values()
    ]
    last = parts.pop()
    end = replace(
        batch,
        events=last.events,
        size_bytes=last.size_bytes,
        has_refused=last.has_refused,
    )
    return [*parts, end]


class Relay:
    """Runs the pump and the checkpointer for one attempt to publish.

    Args:
        source: provides the batches, and is told each stored position.
        sink: already open.
        checkpointer: stores a position before the source confirms it.
        runtime: reports on the window of events in flight.
        window_bytes: the limit on data in flight, which one batch may exceed.
        parking: handles rejected events; None if nothing is or can be parked.

    """

    def __init__(
        self,
        *,
        source: LiveSource,
        sink: Sink,
        checkpointer: Checkpointer,
        runtime: RuntimeState,
        window_bytes: int,
        parking: Parking | None = None,
    ) -> None:
        self._source = source
        self._sink = sink
        self._checkpointer = checkpointer
        self._window = runtime.window = Window(window_bytes, source.confirmed)
        carried = parking.carry(source) if parking else source
        self._pump = Pump(
            carried,
            parking or sink,
            self._window,
            checkpointer.acknowledge,
            orders_across_topics=sink.orders_across_topics,
        )
        self._limit: asyncio.Timeout | None = None
        self._is_stopping = False
        self._reason: Exception | None = None

    @property
    def confirmed(self) -> Lsn:
        """Every event up to here is acknowledged and the position stored."""
        return self._source.confirmed

    @property
    def position(self) -> Position:
        """The stored position."""
        return self._checkpointer.position

    @property
    def unacknowledged(self) -> int:
        """The number of events that were published but are not acknowledged yet."""
        return self._window.events

    def stop(self, *, grace_s: float, reason: Exception | None = None) -> None:
        """Stop reading, and let :meth:`run` drain and return within ``grace_s``.

        If there is a ``reason``, :meth:`run` raises it after draining.
        """
        self._is_stopping = True
        self._reason = self._reason or reason
        self._set_deadline(grace_s)
        self._pump.stop()
        self._sink.wind_down(grace_s)

    def _set_deadline(self, limit_s: float) -> None:
        """Set a deadline for the rest of the run, unless it has an earlier one."""
        if self._limit is not None and not self._limit.expired():
            due_at = asyncio.get_running_loop().time() + limit_s
            self._limit.reschedule(min(due_at, self._limit.when() or due_at))

    async def run(self, *, grace_s: float) -> None:
        """Publish until :meth:`stop` is called or something fails.

        Either way, events in flight get ``grace_s`` to be acknowledged, and the server
        is told the final position.

        Raises:
            CdcError: what ended the session.
            Undelivered: events were still unacknowledged after the grace period.
            TableAltered: only if every event is acknowledged and the position stored.

        """
        reason: Exception | None = None
        try:
            async with (
                asyncio.timeout(None) as self._limit,
                asyncio.TaskGroup() as group,
            ):
                group.create_task(self._checkpointer.run(), name="checkpointer")
                watcher = group.create_task(
                    self._set_deadline_at_end(grace_s), name="stream-watcher"
                )
                async with self._pump:
                    reason = await self._run_pump()
                    self._set_deadline(grace_s)
                watcher.cancel()
                self._leave_time_for_write()
                self._checkpointer.close()
        except TimeoutError:
            reason = reason or self._reason or self._source.failure
            reason = reason or self._deadline_error(grace_s)
        except ExceptionGroup as failed:
            reason = _first(failed)
        finally:
            last_write_s = self._last_write_s()
            self._limit = None
        reason = await self._store_last(reason, last_write_s)
        await self._source.finish(limit_s=max(1.0, grace_s / 2))
        is_drained = not self.unacknowledged and self._checkpointer.is_up_to_date
        if isinstance(reason, TableAltered | Paused) and not is_drained:
            raise StreamLost(str(reason))
        if reason is not None:
            raise reason

    def _leave_time_for_write(self) -> None:
        """At shutdown, move the deadline so that a slow store can finish its write."""
        limit = self._limit
        if self._is_stopping and limit is not None and not limit.expired():
            due_at = asyncio.get_running_loop().time() + self._checkpointer.write_s
            limit.reschedule(max(due_at, limit.when() or due_at))

    def _last_write_s(self) -> float:
        """Return the time limit of the final write; at shutdown, the time left."""
        deadline = None if self._limit is None else self._limit.when()
        if not self._is_stopping or deadline is None:
            return LAST_WRITE_S
        left_s = deadline - asyncio.get_running_loop().time()
        return max(MIN_LAST_WRITE_S, self._checkpointer.write_s, left_s)

    async def _store_last(
        self, reason: Exception | None, limit_s: float
    ) -> Exception | None:
        """Store the acknowledged position; return the error that ends the session.

        An earlier error takes precedence over a failed write, which only causes
        duplicates.
        """
        try:
            async with asyncio.timeout(limit_s):
                await self._checkpointer.finish()
        except TimeoutError:
            late = f"the position was not stored within {limit_s:.1f} s"
            return reason or SinkUncertain(late)
        except (CdcError, SlotError) as exc:
            return reason or exc
        return reason

    def _deadline_error(self, grace_s: float) -> CdcError:
        if not self.unacknowledged:
            return SinkUncertain(f"the position was not stored within {grace_s:g} s")
        return Undelivered(
            f"stopped with {counted(self.unacknowledged, 'event')}"
            " unacknowledged after"
            f" {grace_s:g} s; the position stays at {self._window.position}"
        )

    async def _run_pump(self) -> Exception | None:
        """Run the pump, and return its error, so that the caller can still drain."""
        try:
            await self._pump.run()
        except Exception as exc:  # noqa: BLE001 - run() raises it after draining
            return exc
        failure = self._source.failure
        if isinstance(failure, DecodingFailed):
            # Let the next session report the failure. This one would blame the open
            # transaction, although the undecodable one may come later.
            return self._reason
        # A stop that coincides with a failure must not hide the failure.
        return failure or self._reason

    async def _set_deadline_at_end(self, grace_s: float) -> None:
        """Set a deadline once the stream has ended, wherever the pump is blocked.

        A server that is shutting down waits for the relay to disconnect.
        """
        await self._source.ended.wait()
        # If the stream is lost, no acknowledgement can be confirmed. Wait briefly; the
        # events will be redelivered.
        is_lost = isinstance(self._source.failure, StreamLost)
        self._set_deadline(LOST_GRACE_S if is_lost else grace_s)


def _first(group: ExceptionGroup[Exception]) -> Exception:
    """Return the first error in a possibly nested exception group."""
    error = group.exceptions[0]
    return _first(error) if isinstance(error, ExceptionGroup) else error
