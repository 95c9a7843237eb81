"""A sink and positions in memory, for our tests and for yours.

They keep the same promises as the real ones. ``FaultScript`` makes a ``MemorySink``
fail on demand.
"""

from __future__ import annotations

import asyncio
from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from cdc.check_result import ok
from cdc.outbox.event import position_of
from cdc.sinks import (
    ParkedRecords,
    PositionStore,
    Record,
    RecordReader,
    Sink,
    StoredPosition,
    WriteInterval,
)

if TYPE_CHECKING:
    from collections.abc import (
        AsyncGenerator,
        AsyncIterator,
        Callable,
        Iterable,
        Sequence,
    )
    from typing import Self

    from cdc.check_result import CheckResult
    from cdc.errors import CdcError
    from cdc.outbox import Event, EventBatch
    from cdc.sinks import Delivery, ParkingPlace


@dataclass(slots=True, kw_only=True)
class FaultScript:
    """What goes wrong at which batch, counted from 0 over the life of the sink.

    Attributes:
        refuse: ``publish()`` raises this.
        fail: the delivery raises this, and the events are not kept.
        lose_answer: the delivery raises this, and the events *are* kept.
        hold: the delivery resolves only after :meth:`MemorySink.release`.

    """

    refuse: dict[int, CdcError] = field(default_factory=dict)
    fail: dict[int, CdcError] = field(default_factory=dict)
    lose_answer: dict[int, CdcError] = field(default_factory=dict)
    hold: set[int] = field(default_factory=set)


class MemorySink(Sink):
    """Keeps events in a list.

    Args:
        faults: what goes wrong.
        missing_topics: events of these wait for :meth:`create_topic`, others flow.

    Attributes:
        events: what is durable, in order, repeats included.
        entered: how often it was entered.
        positions: kept likewise.
        parking: takes events that cannot be delivered, likewise.
        published_ids: the sink itself.

    """

    def __init__(
        self, faults: FaultScript | None = None, *, missing_topics: Iterable[str] = ()
    ) -> None:
        self._faults = faults or FaultScript()
        self._missing = set(missing_topics)
        self._waiting: list[tuple[asyncio.Future[None], list[Event]]] = []
        self._count = 0
        self._held: deque[tuple[asyncio.Future[None], list[Event]]] = deque()
        self._grown = asyncio.Event()
        self.events: list[Event] = []
        self.entered = 0
        self.positions: MemoryPositions = MemoryPositions()
        self.parking: ParkingPlace | None = MemoryParking()
        self.published_ids = self
        self.record_reader = _MemoryReader(self)

    async def __aenter__(self) -> Self:
        self.entered += 1
        return self

    async def __aexit__(self, *exc: object) -> None:
        for future, _events in (*self._held, *self._waiting):
            future.cancel()
        self._held.clear()
        self._waiting.clear()

    async def publish(self, batch: EventBatch) -> Delivery:
        """Keep a batch, or do what the script says of it."""
        number, self._count = self._count, self._count + 1
        if number in self._faults.refuse:
            raise self._faults.refuse[number]
        delivery: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        if number in self._faults.fail:
            delivery.set_exception(self._faults.fail[number])
        elif number in self._faults.lose_answer:
            self._keep(batch.events)
            delivery.set_exception(self._faults.lose_answer[number])
        elif number in self._faults.hold or self._held:
            # What comes behind a held batch waits as well: order is kept.
            self._held.append((delivery, batch.events))
        else:
            self._deliver(delivery, batch.events)
        return delivery

    def release(self) -> None:
        """Let every held batch become durable, in order."""
        while self._held:
            self._deliver(*self._held.popleft())

    def create_topic(self, topic: str) -> None:
        """Let the events that wait for a topic become durable, in order."""
        self._missing.discard(topic)
        waiting, self._waiting = self._waiting, []
        for delivery, events in waiting:
            self._deliver(delivery, events)

    async def wait_for(self, count: int, *, limit_s: float = 10.0) -> list[Event]:
        """Wait until so many events are durable; raise TimeoutError after the limit."""
        async with asyncio.timeout(limit_s):
            while len(self.events) < count:
                self._grown.clear()
                await self._grown.wait()
        return self.events

    async def ids(self, topic: str, *, since_ms: int) -> AsyncIterator[list[str]]:
        """Yield the ids of a topic's events: the sink is its own read-back."""
        yield [
            event.event_id
            for event in self.events
            if event.topic == topic and event.timestamp_ms >= since_ms
        ]

    async def event_positions(
        self, topic: str, *, since_ms: int
    ) -> AsyncIterator[list[tuple[str, str]]]:
        """Yield their positions and ids, likewise."""
        yield [
            (position_of(event.headers), event.event_id)
            for event in self.events
            if event.topic == topic and event.timestamp_ms >= since_ms
        ]

    @property
    def troubles(self) -> Sequence[str]:
        """Name the missing topics that events wait for."""
        topics = {
            event.topic for _delivery, events in self._waiting for event in events
        }
        return [f"topic '{topic}' does not exist" for topic in sorted(topics)]

    async def check(self, constant_topics: Sequence[str]) -> list[CheckResult]:
        """Memory is always there."""
        return [ok("sink.memory", f"{len(constant_topics)} constant topics")]

    def _deliver(self, delivery: asyncio.Future[None], events: list[Event]) -> None:
        """Keep events but those of missing topics; the delivery waits for these."""
        self._keep(event for event in events if event.topic not in self._missing)
        rest = [event for event in events if event.topic in self._missing]
        if rest:
            self._waiting.append((delivery, rest))
        elif not delivery.done():
            delivery.set_result(None)

    def _keep(self, events: Iterable[Event]) -> None:
        self.events.extend(events)
        self._grown.set()


class _MemoryReader(RecordReader):
    """Separate from the sink, because leaving the sink cancels its deliveries."""

    def __init__(self, sink: MemorySink) -> None:
        self._sink = sink

    async def records(
        self, topic: str, *, since_ms: int = 0, partition: int | None = None
    ) -> AsyncGenerator[list[Record], None]:
        del partition
        yield [
            Record(
                one.event_id, one.key, one.value, one.headers, one.timestamp_ms, 0, at
            )
            for at, one in enumerate(self._sink.events)
            if one.topic == topic and one.timestamp_ms >= since_ms
        ]

    async def topics(self) -> list[str]:
        return sorted({event.topic for event in self._sink.events})


class MemoryPositions(PositionStore):
    """Keeps positions in a dictionary.

    Args:
        pace: how often it wants to be written to; as often as there is something.

    Attributes:
        kept: what is durable, by name.
        written: every write, in order.
        failing: raised by the next writes until it is None again.

    """

    def __init__(self, pace: WriteInterval | None = None) -> None:
        self.pace = pace or WriteInterval(events_s=0.0, idle_s=0.0, idle_bytes=0)
        self.kept: dict[str, StoredPosition] = {}
        self.written: list[StoredPosition] = []
        self.failing: CdcError | None = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc: object) -> None:
        return

    async def read(self, name: str) -> StoredPosition | None:
        """Return what the highest term has written last."""
        return self.kept.get(name)

    async def write(self, kept: StoredPosition) -> None:
        """Keep it, unless a later term has written already."""
        if self.failing is not None:
            raise self.failing
        self.written.append(kept)
        known = self.kept.get(kept.name)
        if known is None or known.term <= kept.term:
            self.kept[kept.name] = kept

    async def remove_position(self, name: str) -> None:
        """Forget a relay."""
        self.kept.pop(name, None)

    async def check(self) -> list[CheckResult]:
        """Nothing can be wrong with it."""
        return [ok("memory.positions", "kept until the process ends")]

    async def make(self) -> list[str]:
        """Nothing has to be made."""
        return []


class MemoryParking:
    """Keeps parked events in a list.

    Attributes:
        records: keys and documents, in order.
        failing: raised by the next calls until it is None again.

    """

    before_send: Callable[[], None] | None = None

    def __init__(self) -> None:
        self.records: list[tuple[str, bytes | None]] = []
        self.failing: CdcError | None = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc: object) -> None:
        return

    async def read(self, start: int = 0) -> AsyncIterator[ParkedRecords]:
        """Yield what is there, in one piece."""
        if self.failing is not None:
            raise self.failing
        if records := self.records[start:]:
            yield ParkedRecords(records, start + len(records))

    async def append(self, records: Sequence[tuple[str, bytes | None]]) -> None:
        """Keep them."""
        if self.failing is not None:
            raise self.failing
        if self.before_send is not None:
            self.before_send()
        self.records.extend(records)

    async def check(self) -> list[CheckResult]:
        """Nothing can be wrong with it."""
        return [ok("memory.parked", "kept until the process ends")]

    async def make(self) -> list[str]:
        """Nothing has to be made."""
        return []
