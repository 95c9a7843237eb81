"""Moves batches from a source to a sink.

The *pump* is the loop that reads batches of events from a source and publishes them to
a sink. Batches are published in order and may be acknowledged in any order. The next
batch grows while the sink is busy, and reading pauses while the in-flight window is
full. Streaming, resnapshot and replay all use the same loop, :meth:`Pump.run`.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

from cdc.outbox import batch_of
from cdc.parking.delivery import Retry
from cdc.position.window import SentBatch, Window
from cdc.relay.leftovers import Leftovers
from cdc.relay.supervisor import uncancelled
from cdc.sinks import PartialDelivery, Withdrawn
from slots.text import counted

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from types import TracebackType
    from typing import Self

    from cdc.outbox import Event, EventBatch
    from cdc.parking.delivery import Publisher
    from cdc.position import LastTransaction
    from cdc.relay.source import Source
    from cdc.sinks import Delivery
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

_US: Final = 1_000_000


class Pump:
    """Publishes a source's batches to a sink, with a limit on unacknowledged bytes.

    Use it as an async context manager, whose exit waits for all acknowledgements. A
    failed delivery ends the block, which raises the sink's first error.

    Args:
        source: provides the batches.
        sink: the destination, which must already be open.
        window: tracks the batches in flight.
        acknowledged: a callback with three arguments. The first is the LSN up to which
            everything is acknowledged. The second is the last transaction before that
            LSN. The third is the batch that was just acknowledged, or None if the LSN
            advanced without events.
        check_lock: raises if another relay may have become the leader. It is called
            before each batch, so a sink that sends at once needs no check of its own.
        orders_across_topics: whether the sink keeps events in order across topics. If
            so, batches are never split by topic.

    """

    def __init__(
        self,
        source: Source,
        sink: Publisher,
        window: Window,
        acknowledged: Callable[[Lsn, LastTransaction | None, SentBatch | None], None],
        *,
        check_lock: Callable[[], None],
        orders_across_topics: bool = False,
    ) -> None:
        self._may_split = not orders_across_topics
        self._check_lock = check_lock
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
        self.leftovers = Leftovers(window)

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
        """Wait until the bytes in flight are below the limit, then publish a batch."""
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
                continues=self.leftovers.is_inside_transaction or part is not parts[0],
                is_late=batch.is_late,
            )
            # Track the batch before publishing it, so that the confirmed position
            # cannot move past it.
            self._window.add(sent)
            self._check_lock()
            first = part.events[0]
            accepted = self._sink.publish(part)
            delivery = await self._await_sink(accepted, sent, first.event_id)
            own = delivery.delivery if isinstance(delivery, Retry) else delivery
            if isinstance(own, PartialDelivery):
                self.leftovers.is_supported = True
                own.on_progress = partial(self._shrink, sent)
                own.on_rejected = partial(_count_rejected, sent)
            queue_of = first.topic if is_split else sent
            queue = self._queues.get(queue_of)
            if queue is None:
                queue = self._queues[queue_of] = deque()
                self._deliveries.create_task(self._settle(queue_of), name="delivery")
            queue.append((delivery, sent, first.event_id))
        self.leftovers.note_published(batch)

    def _shrink(self, sent: SentBatch, events: int, size_bytes: int) -> None:
        """Stop counting the delivered part of a batch toward the in-flight limit.

        ``events`` and ``size_bytes`` describe the rest, which still waits for the sink.
        """
        done = self._window.shrink(sent, events, size_bytes + WAITING_BYTES)
        self._has_room.set()
        self._acknowledged(self._window.position, self._window.last, done)

    async def _settle(self, queue_of: object) -> None:
        """Wait for each queued batch to be delivered, and mark it as acknowledged.

        ``queue_of`` is the queue's key in ``_queues``: a topic or a single batch. The
        queue may grow during the wait, and is removed once it is empty.
        """
        queue = self._queues[queue_of]
        while queue:
            delivery, sent, first_id = queue.popleft()
            if not await self._await_sink(
                self._completes(delivery, sent), sent, first_id
            ):
                self._has_withdrawn = True
                self._has_room.set()
                continue
            self._window.acknowledge(sent)
            self._has_room.set()
            self._acknowledged(self._window.position, self._window.last, sent)
            if self._is_lingering and not self.linger_s:
                self._source.interrupt()
        del self._queues[queue_of]

    async def _completes(self, delivery: Delivery, sent: SentBatch) -> bool:
        """Await a delivery; return False if the sink abandoned it at shutdown."""
        try:
            await delivery
        except Withdrawn as exc:
            if not self._is_stopping:
                raise
            if exc.events is not None:
                self.leftovers.add(sent, exc.events)
            return False
        return True

    async def _await_sink(
        self, asked: Awaitable[T], sent: SentBatch, first_id: str
    ) -> T:
        """Await the sink operation ``asked``, and return its result.

        The sink's first error is saved, to be raised when the pump exits. ``sent`` and
        ``first_id`` identify the batch and its first event in error messages.
        """
        try:
            what = f"the delivery of {counted(sent.events, 'event')} from {first_id} on"
            return await uncancelled(asked, what)
        except Exception as exc:
            self._failure = self._failure or exc
            raise


def _count_rejected(sent: SentBatch) -> None:
    sent.rejected += 1


def _by_topic(batch: EventBatch) -> list[EventBatch]:
    """Split a batch into one smaller batch per topic.

    Only the last of the new batches keeps the original batch's source position.
    """
    topics: dict[str, list[Event]] = {}
    for event in batch.events:
        topics.setdefault(event.topic, []).append(event)
    parts = [
        replace(
            batch_of(events),
            is_late=batch.is_late,
            is_carried_over=batch.is_carried_over,
        )
        for events in topics.values()
    ]
    last = parts.pop()
    end = replace(
        batch,
        events=last.events,
        size_bytes=last.size_bytes,
        has_refused=last.has_refused,
    )
    return [*parts, end]
