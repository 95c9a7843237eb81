"""Carries batches from a source to a sink, and ends in order.

Batches are handed over in order and acknowledged in any. While the sink is busy the
next one grows, and while the window is full nothing is read. The replication stream, a
resnapshot and a replay all go through the one loop, :meth:`Pump.run`.

A position is stored when every event before it is acknowledged, and only then; the slot
follows what is stored. An error leaves both where they are.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

from cdc.errors import CdcError, DecodingFailed, SinkUncertain, StreamLost, Undelivered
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

    from cdc.metrics import RelayMetrics
    from cdc.outbox import Event, EventBatch
    from cdc.parking.delivery import Parking, Publisher
    from cdc.position import LastTransaction, Position
    from cdc.relay.checkpoint import Checkpointer
    from cdc.relay.source import LiveSource, Source
    from cdc.sinks import Delivery, Sink
    from slots.lsn import Lsn

Answer = TypeVar("Answer")

LINGER_THRESHOLD: Final = 2
"""So many unanswered batches keep a sink busy; with fewer, nothing waits."""

LINGER_S: Final = 0.005
MAX_LINGER_S: Final = 0.25
"""A busy sink is given the next batch after so long for each that is unanswered, and
after so long at most. A batch costs the same whatever is in it, and a broker that takes
one of each partition at a time never catches up with many small ones."""

WAITING_BYTES: Final = 1024
"""What a batch takes beside its events while it waits for its topic. It counts, or many
small ones would take several times the window."""

LOST_GRACE_S: Final = 1.0
"""How long acknowledgements are waited for when the stream is gone."""

LAST_WRITE_S: Final = 5.0
"""How long the store is waited for at the end of a session that broke off."""

MIN_LAST_WRITE_S: Final = 0.5
"""And at least, when the grace of a stop is used up."""

_US: Final = 1_000_000


class Pump:
    """Hands a source's batches to a sink as long as the window has room.

    Use as an async context manager: its end waits until everything is acknowledged. A
    delivery that fails ends the block; what broke the sink first is raised.

    Args:
        source: gives the batches.
        sink: entered.
        window: of these batches.
        acknowledged: called with the position before which everything is, the last
            transaction before it, and the batch that has just been; None where there
            was nothing to send.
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
        # Each batch has a queue of its own, or each topic while one is waited for: a
        # task for every batch that waits would take more memory than its events.
        self._queues: dict[object, deque[tuple[Delivery, SentBatch, str]]] = {}
        self._room = asyncio.Event()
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
        """How long the next batch may grow before it is sent; 0 for not at all."""
        count = self._window.unanswered
        return 0.0 if count < LINGER_THRESHOLD else min(count * LINGER_S, MAX_LINGER_S)

    def stop(self) -> None:
        """Have :meth:`run` return; what is not handed over yet stays behind."""
        self._is_stopping = True
        self._source.interrupt()

    async def run(self) -> None:
        """Carry batches until there are no more, or until :meth:`stop`."""
        while not self._is_stopping:
            linger_s = self.linger_s
            self._is_lingering = linger_s > 0
            batch = await self._source.next_batch(linger_s=linger_s)
            self._is_lingering = False
            if batch is None:
                return
            if batch.events:
                await self._hand_over(batch)
            if batch.position is not None:
                self._window.offer(batch.position)
                self._acknowledged(self._window.position, self._window.last, None)
            del batch  # while its events are in the CPU's cache, for the next to reuse

    async def _hand_over(self, batch: EventBatch) -> None:
        """Wait for room, then give a batch to the sink."""
        # A withdrawn batch never leaves the window.
        while self._window.is_full and not self._has_withdrawn:
            self._room.clear()
            await self._room.wait()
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
                refused=part.refused,
                last=part.last_transaction,
            )
            # Counted before the sink has it: from here on no position may pass it.
            self._window.add(sent)
            first = part.events[0]
            accepted = self._sink.publish(part)
            delivery = await self._answer(accepted, sent, first.event_id)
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
        """Free the room of a batch's durable events while the others wait."""
        done = self._window.shrink(sent, events, size_bytes + WAITING_BYTES)
        self._room.set()
        self._acknowledged(self._window.position, self._window.last, done)

    async def _settle(self, queue_of: object) -> None:
        """Await a queue's deliveries in order, including those appended meanwhile."""
        queue = self._queues[queue_of]
        while queue:
            delivery, sent, first_id = queue.popleft()
            if not await self._answer(self._completes(delivery), sent, first_id):
                self._has_withdrawn = True
                self._room.set()
                continue
            self._window.acknowledge(sent)
            self._room.set()
            self._acknowledged(self._window.position, self._window.last, sent)
            if self._is_lingering and not self.linger_s:
                self._source.interrupt()
        del self._queues[queue_of]

    async def _completes(self, delivery: Delivery) -> bool:
        """Await a delivery; return False if a stop has withdrawn its batch."""
        try:
            await delivery
        except Withdrawn:
            if not self._is_stopping:
                raise
            return False
        return True

    async def _answer(
        self, asked: Awaitable[Answer], sent: SentBatch, first_id: str
    ) -> Answer:
        """Await the sink; keep the first thing that goes wrong."""
        try:
            what = f"the delivery of {counted(sent.events, 'event')} from {first_id} on"
            return await uncancelled(asked, what)
        except Exception as exc:
            self._failure = self._failure or exc
            raise


def _count_rejected(sent: SentBatch) -> None:
    sent.refused += 1


def _by_topic(batch: EventBatch) -> list[EventBatch]:
    """Give each topic a batch of its own; the last one has what ends in the batch."""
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
    """Carries rows from a live source to an entered sink.

    Args:
        source: the stream, as batches; what is stored goes back to it.
        sink: entered.
        checkpointer: stores a position before the source confirms it.
        metrics: what is counted.
        window_bytes: events in flight weigh at most this much, plus one batch.
        parking: takes the events that the sink refuses; None where there are none.

    """

    def __init__(
        self,
        *,
        source: LiveSource,
        sink: Sink,
        checkpointer: Checkpointer,
        metrics: RelayMetrics,
        window_bytes: int,
        parking: Parking | None = None,
    ) -> None:
        self._source = source
        self._sink = sink
        self._checkpointer = checkpointer
        self._window = metrics.window = Window(window_bytes, source.confirmed)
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
        """What is stored."""
        return self._checkpointer.position

    @property
    def unacknowledged(self) -> int:
        """Events given to the sink of which nothing is known yet."""
        return self._window.events

    def stop(self, *, grace_s: float, reason: Exception | None = None) -> None:
        """Take no more from the source; :meth:`run` drains and ends in time.

        Args:
            grace_s: how long it may take.
            reason: what :meth:`run` is to raise at its end; None where all is well.

        """
        self._is_stopping = True
        self._reason = self._reason or reason
        self._bound(grace_s)
        self._pump.stop()
        self._sink.wind_down(grace_s)

    def _bound(self, limit_s: float) -> None:
        """Give what is left of the run a limit, unless it has an earlier one."""
        if self._limit is not None and not self._limit.expired():
            due_at = asyncio.get_running_loop().time() + limit_s
            self._limit.reschedule(min(due_at, self._limit.when() or due_at))

    async def run(self, *, grace_s: float) -> None:
        """Carry until :meth:`stop`, or until something goes wrong.

        What is in flight when the end comes is waited for, whatever the reason of the
        end, as long as ``grace_s``; the server gets the last position.

        Raises:
            CdcError: what ended it; a stop with everything acknowledged raises nothing.
            Undelivered: stopped, and the grace was not enough.

        """
        reason: Exception | None = None
        try:
            async with (
                asyncio.timeout(None) as self._limit,
                asyncio.TaskGroup() as group,
            ):
                group.create_task(self._checkpointer.run(), name="checkpointer")
                watcher = group.create_task(
                    self._bound_at_end(grace_s), name="stream-watcher"
                )
                async with self._pump:
                    reason = await self._carried()
                    self._bound(grace_s)
                watcher.cancel()
                self._checkpointer.close()
        except TimeoutError:
            reason = reason or self._reason or self._source.failure
            reason = reason or self._too_late(grace_s)
        except ExceptionGroup as failed:
            reason = _first(failed)
        finally:
            last_write_s = self._last_write_s()
            self._limit = None
        reason = await self._store_last(reason, last_write_s)
        await self._source.finish(limit_s=max(1.0, grace_s / 2))
        if reason is not None:
            raise reason

    def _last_write_s(self) -> float:
        """Return how long the store may take: when stopped, what the grace has left."""
        deadline = None if self._limit is None else self._limit.when()
        if not self._is_stopping or deadline is None:
            return LAST_WRITE_S
        return max(MIN_LAST_WRITE_S, deadline - asyncio.get_running_loop().time())

    async def _store_last(
        self, reason: Exception | None, limit_s: float
    ) -> Exception | None:
        """Store what is acknowledged; return the reason of the end.

        A store that fails now is no reason when there is one already: what is not
        stored is delivered again.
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

    def _too_late(self, grace_s: float) -> CdcError:
        if not self.unacknowledged:
            return SinkUncertain(f"the position was not stored within {grace_s:g} s")
        return Undelivered(
            f"stopped with {counted(self.unacknowledged, 'event')}"
            " unacknowledged after"
            f" {grace_s:g} s; the position stays at {self._window.position}"
        )

    async def _carried(self) -> Exception | None:
        """Carry until it ends; return what ended it: what is in flight is awaited."""
        try:
            await self._pump.run()
        except Exception as exc:  # noqa: BLE001 - a value for now, raised by run
            return exc
        failure = self._source.failure
        if isinstance(failure, DecodingFailed):
            # For the next start: it would be blamed on the transaction that is open,
            # and the one that fails may not have been reached.
            return self._reason
        # A stop that comes together with a failure must not hide it.
        return failure or self._reason

    async def _bound_at_end(self, grace_s: float) -> None:
        """Limit what is left once the stream has ended, wherever the pump waits.

        A server that shuts down waits for us to leave.
        """
        await self._source.ended.wait()
        # Acknowledgements that cannot be confirmed any more are not worth a
        # long wait: the events come again.
        is_lost = isinstance(self._source.failure, StreamLost)
        self._bound(LOST_GRACE_S if is_lost else grace_s)


def _first(group: ExceptionGroup[Exception]) -> Exception:
    """Give the first error of a task group, whichever task it is of."""
    error = group.exceptions[0]
    return _first(error) if isinstance(error, ExceptionGroup) else error
