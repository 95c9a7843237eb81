"""The publisher sends new rows in order, within its window, and awaits them all."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cdc.errors import RecordRefused, SinkUncertain
from cdc.outbox import Event
from cdc.parking.outcomes import Outcomes
from cdc.recovery.compaction.newer_values import Decision
from cdc.recovery.progress import Progress
from cdc.recovery.publisher import RowPublisher
from cdc.recovery.triage import Triage
from cdc.table.snapshot.reader import Piece
from cdc.testing import FaultScript, MemorySink
from tests.relays.in_process import relay_source
from tests.waiting import eventually

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Generator, Sequence

    from cdc.outbox import EventBatch
    from cdc.sinks import Delivery

ROW_BYTES = 100


def rows(*numbers: int, size_bytes: int = ROW_BYTES) -> list[Event]:
    return [
        Event(str(number), "t", None, None, [], 0, None, size_bytes)
        for number in numbers
    ]


def ids(events: Sequence[Event]) -> list[int]:
    return [int(event.event_id) for event in events]


class Pieces:
    """Chunks of rows, as a table yields them.

    Attributes:
        taken: how many were requested.
        is_closed: whether the consumer has closed the iterator.

    """

    def __init__(self, *pieces: list[Event]) -> None:
        self._pieces = pieces
        self.taken = 0
        self.is_closed = False

    async def read(self) -> AsyncGenerator[Any, None]:
        try:
            for piece in self._pieces:
                self.taken += 1
                yield piece_of(piece)
        finally:
            self.is_closed = True


class Subject:
    """A publisher whose sink already holds some events; without a sink, a dry run."""

    def __init__(self, sink, known=(), *, window_bytes=1000, **options):
        names = ("dsn", "slot", "plugin", "publication")
        source = SimpleNamespace(**dict.fromkeys(names, "unused"))
        self._held = {event.event_id for event in known}
        self._publisher = RowPublisher(
            config=relay_source(source, window_bytes=window_bytes),
            sink=sink or MemorySink(),
            dry_run=sink is None,
            **options,
        )
        self.progress = self._publisher.progress

    def may_have(self, _event):
        return True

    async def judge(self, row):
        return Decision.OMIT if row.event.event_id in self._held else Decision.SEND

    async def publish(self, pieces):
        async with self._publisher as publisher:
            store = publisher.store
            triage = Triage(store, publisher.config.parking, Outcomes(None, store.log))
            triage.published = self
            await publisher.send(pieces, triage)
        return self.progress


def piece_of(events):
    piece = Piece(events)
    piece.table, piece.xids = "outbox", [7] * len(events)
    return piece


class LateSink(MemorySink):
    """A sink whose batches become durable only when they are awaited.

    Attributes:
        weights: the bytes in flight after each accepted batch.
        awaited: the bytes in flight each time a delivery was awaited.

    """

    def __init__(self) -> None:
        super().__init__()
        self.in_flight_bytes = 0
        self.weights: list[int] = []
        self.awaited: list[int] = []

    async def publish(self, batch: EventBatch) -> Delivery:
        assert batch.events
        assert batch.end_lsn is None
        self.in_flight_bytes += batch.size_bytes
        self.weights.append(self.in_flight_bytes)
        return LateDelivery(self, batch)

    async def settle(self, batch: EventBatch) -> None:
        self.awaited.append(self.in_flight_bytes)
        await asyncio.sleep(0)
        self.in_flight_bytes -= batch.size_bytes
        self.events += batch.events


class LateDelivery:
    """The delivery of a LateSink."""

    def __init__(self, sink: LateSink, batch: EventBatch) -> None:
        self._sink = sink
        self._batch = batch

    def __await__(self) -> Generator[None, None, None]:
        return self._sink.settle(self._batch).__await__()


SIZES = st.lists(st.lists(st.integers(1, 300), max_size=5), max_size=12)


@given(sizes=SIZES, window_bytes=st.integers(1, 1000), known=st.sets(st.integers(0, 9)))
def test_bytes_in_flight_never_exceed_the_window_plus_one_chunk(
    sizes: list[list[int]], window_bytes: int, known: set[int]
) -> None:
    """The window is also used fully: nothing is awaited while there is room."""
    numbers = iter(range(1000))
    pieces = [
        [one for size in piece for one in rows(next(numbers), size_bytes=size)]
        for piece in sizes
    ]
    holding, sink = MemorySink(), LateSink()
    holding.events = rows(*known)
    awaited_for_room = 0

    async def read() -> AsyncGenerator[Any, None]:
        nonlocal awaited_for_room
        for piece in pieces:
            yield piece_of(piece)
            awaited_for_room = len(sink.awaited)

    async def publish() -> Progress:
        subject = Subject(sink, holding.events, window_bytes=window_bytes)
        return await subject.publish(read())

    progress = asyncio.run(publish())

    new = [
        [event for event in piece if int(event.event_id) not in known]
        for piece in pieces
    ]
    sent = [sum(event.size_bytes for event in piece) for piece in new if piece]
    assert sink.events == [event for piece in new for event in piece]
    assert sink.in_flight_bytes == 0
    for in_flight_bytes, size_bytes in zip(sink.weights, sent, strict=True):
        assert in_flight_bytes - size_bytes < window_bytes
    for in_flight_bytes in sink.awaited[:awaited_for_room]:
        assert in_flight_bytes >= window_bytes
    assert progress.published == len(sink.events)
    assert progress.size_bytes == sum(sent)
    assert progress.present == progress.rows - progress.published


async def test_only_rows_missing_from_the_sink_are_published() -> None:
    sink = MemorySink()
    sink.events = rows(1, 3, 4)
    figures: list[tuple[int, int, int, int]] = []

    def told(progress: Progress) -> None:
        figures.append(
            (progress.rows, progress.present, progress.published, progress.size_bytes)
        )

    subject = Subject(sink, sink.events, window_bytes=1, on_progress=told)
    pieces = Pieces(rows(1, 2), rows(3, 4), rows(5, 6))
    progress = await subject.publish(pieces.read())

    assert ids(sink.events[3:]) == [2, 5, 6]
    assert figures == [(2, 1, 0, 0), (4, 3, 0, 0), (6, 3, 0, 0), (6, 3, 3, 300)]
    assert progress == subject.progress


async def test_unacknowledged_rows_are_not_counted_as_published() -> None:
    sink = MemorySink(FaultScript(hold={0}))
    pieces = Pieces(rows(1, 2), rows(3))
    subject = Subject(sink)

    publishing = asyncio.create_task(subject.publish(pieces.read()))
    await eventually(lambda: pieces.is_closed)

    progress = subject.progress
    assert (progress.rows, progress.present, progress.published) == (3, 0, 0)
    assert not publishing.done()
    sink.release()
    assert (await publishing).published == 3


async def test_full_window_pauses_reading() -> None:
    sink = MemorySink(FaultScript(hold={0, 3}))
    pieces = Pieces(*(rows(number) for number in range(10)))
    subject = Subject(sink, window_bytes=3 * ROW_BYTES)

    async with asyncio.TaskGroup() as tasks:
        publishing = tasks.create_task(subject.publish(pieces.read()))
        await eventually(lambda: pieces.taken == 4)
        sink.release()
        await eventually(lambda: pieces.taken == 7)
        assert not publishing.done()
        sink.release()

    assert ids(sink.events) == list(range(10))


@pytest.mark.parametrize("window_bytes", [1, 1000])
async def test_failed_delivery_is_raised_and_not_counted(
    window_bytes: int,
) -> None:
    """Immediately if the window is full, otherwise after the last row."""
    sink = MemorySink(FaultScript(fail={1: SinkUncertain("gone")}))
    pieces = Pieces(rows(1, 2), rows(3), rows(4), rows(5))
    subject = Subject(sink, window_bytes=window_bytes)

    with pytest.raises(SinkUncertain, match="gone"):
        await subject.publish(pieces.read())

    assert 3 not in ids(sink.events)
    assert subject.progress.published == len(sink.events)
    assert pieces.is_closed
    assert pieces.taken == (3 if window_bytes == 1 else 4)


async def test_rejected_batch_stops_publishing() -> None:
    sink = MemorySink(FaultScript(refuse={1: RecordRefused("too large")}))
    pieces = Pieces(rows(1), rows(2), rows(3))

    with pytest.raises(RecordRefused, match="too large"):
        await Subject(sink).publish(pieces.read())

    assert pieces.is_closed
    assert ids(sink.events) == [1]


async def test_cancellation_closes_the_row_reader() -> None:
    sink = MemorySink(FaultScript(hold={0}))
    pieces = Pieces(rows(1), rows(2), rows(3))
    publishing = asyncio.create_task(
        Subject(sink, window_bytes=1).publish(pieces.read())
    )
    await eventually(lambda: pieces.taken == 2)

    publishing.cancel()
    await asyncio.wait({publishing})

    assert publishing.cancelled()
    assert pieces.is_closed


async def test_dry_run_only_counts() -> None:
    holding = MemorySink()
    holding.events = rows(2)
    subject = Subject(None, holding.events, window_bytes=1)

    progress = await subject.publish(Pieces(rows(1, 2), rows(3, 4)).read())

    assert (progress.rows, progress.present, progress.published) == (4, 1, 3)
    assert progress.size_bytes == 3 * ROW_BYTES


async def test_empty_selection_reports_progress_once() -> None:
    told: list[Progress] = []
    subject = Subject(MemorySink(), on_progress=lambda one: told.append(replace(one)))

    progress = await subject.publish(Pieces().read())

    assert (progress.rows, progress.present, progress.published) == (0, 0, 0)
    assert len(told) == 1


def test_rate_is_averaged_since_the_start() -> None:
    progress = Progress(rows=500, began_at=time.monotonic() - 100)

    assert 4 < progress.rate() < 5.01
    assert Progress(began_at=time.monotonic()).rate() == 0


async def test_unacknowledged_event_times_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Its topic may not exist, and the snapshot must not stay open forever."""
    monkeypatch.setattr("cdc.recovery.publisher.DELIVERY_LIMIT_S", 0.01)
    subject = Subject(MemorySink(FaultScript(hold={1})), window_bytes=1)
    with pytest.raises(SinkUncertain, match="nothing was acknowledged for"):
        await subject.publish(Pieces(rows(1), rows(2)).read())
    assert subject.progress.published == 1
