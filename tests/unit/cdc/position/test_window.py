"""Acknowledgements free the window in any order, but advance the position in order."""

lazy from collections.abc import Iterator

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from cdc.position import LastTransaction
from cdc.position.window import SentBatch, Window
from walferry_base.lsn import Lsn

LIMIT_BYTES = 100


def transaction(end_lsn: int) -> LastTransaction:
    return LastTransaction(Lsn(end_lsn), xid=end_lsn, committed_at_us=0)


def sent(end_lsn: int | None = None, size_bytes: int = 1, at: float = 0.0) -> SentBatch:
    last = None if end_lsn is None else transaction(end_lsn)
    return SentBatch(events=2, size_bytes=size_bytes, sent_at=at, last=last)


def in_flight(window: Window) -> Iterator[SentBatch]:
    batch = window.oldest
    while batch is not None:
        yield batch
        batch = batch.after


class WindowModel(RuleBasedStateMachine):
    """Compares the window with a naive model after every step."""

    def __init__(self) -> None:
        super().__init__()
        self.window = Window(LIMIT_BYTES, Lsn(100))
        self.clock = 100
        self.batches: list[SentBatch] = []
        self.ends: list[LastTransaction | None] = []
        self.is_acknowledged: list[bool] = []
        self.offered = 100
        self.position = 100
        self.last: LastTransaction | None = None
        self.full_since: float | None = None

    @rule(ends=st.booleans(), step=st.integers(1, 50), size_bytes=st.integers(1, 60))
    def add(self, ends: bool, step: int, size_bytes: int) -> None:  # noqa: FBT001 - drawn by name
        self.clock += step
        batch = sent(self.clock if ends else None, size_bytes, at=float(self.clock))
        self.window.add(batch)
        self.batches.append(batch)
        self.ends.append(batch.last)
        self.is_acknowledged.append(False)
        self.look()

    @precondition(lambda self: not all(self.is_acknowledged))
    @rule(data=st.data())
    def acknowledge(self, data: st.DataObject) -> None:
        open_ones = [n for n, done in enumerate(self.is_acknowledged) if not done]
        number = data.draw(st.sampled_from(open_ones))
        self.is_acknowledged[number] = True
        self.window.acknowledge(self.batches[number])
        self.look()

    @rule(step=st.integers(-60, 50))
    def offer(self, step: int) -> None:
        position = Lsn(max(0, self.clock + step))
        self.clock = max(self.clock, position)
        self.offered = max(self.offered, position)
        self.window.offer(position)
        self.look()

    @precondition(lambda self: any(self.ends))
    @rule(data=st.data())
    def add_in_the_wrong_order(self, data: st.DataObject) -> None:
        highest = max(end.end_lsn for end in self.ends if end is not None)
        with pytest.raises(ValueError, match="is not above"):
            self.window.add(sent(data.draw(st.integers(0, highest))))

    def look(self) -> None:
        if sum(batch.size_bytes for batch in self.open_ones) < LIMIT_BYTES:
            self.full_since = None
        elif self.full_since is None:
            self.full_since = float(self.batches[-1].sent_at)
        for end, is_acknowledged in zip(self.ends, self.is_acknowledged, strict=True):
            if not is_acknowledged:
                return
            if end is not None:
                self.last = end
                self.position = max(self.position, end.end_lsn)
        self.position = max(self.position, self.offered)

    @property
    def open_ones(self) -> list[SentBatch]:
        pairs = zip(self.batches, self.is_acknowledged, strict=True)
        return [batch for batch, is_acknowledged in pairs if not is_acknowledged]

    @invariant()
    def the_position_is_where_the_acknowledged_prefix_ends(self) -> None:
        assert self.window.position == self.position
        assert self.window.last == self.last

    @invariant()
    def the_position_is_below_everything_unacknowledged(self) -> None:
        for end, is_acknowledged in zip(self.ends, self.is_acknowledged, strict=True):
            if not is_acknowledged and end is not None:
                assert self.window.position < end.end_lsn

    @invariant()
    def only_what_is_unacknowledged_takes_room_and_memory(self) -> None:
        open_ones = self.open_ones
        assert list(in_flight(self.window)) == open_ones
        assert self.window.events == 2 * len(open_ones)
        assert self.window.size_bytes == sum(batch.size_bytes for batch in open_ones)
        assert self.window.is_full == (self.window.size_bytes >= LIMIT_BYTES)
        assert self.window.full_since == self.full_since

    @invariant()
    def what_is_overtaken_is_no_longer_awaited_from_the_sink(self) -> None:
        unacknowledged = 0
        for is_acknowledged in reversed(self.is_acknowledged):
            if is_acknowledged:
                break
            unacknowledged += 1
        assert self.window.unacknowledged == unacknowledged


TestWindow = WindowModel.TestCase


def test_position_advances_only_when_the_whole_transaction_is_acknowledged() -> None:
    window = Window(LIMIT_BYTES)
    first, second = sent(), sent(50)
    window.add(first)
    window.add(second)

    window.acknowledge(first)
    assert window.position == 0
    window.acknowledge(second)
    assert window.position == 50


def test_last_transaction_matches_the_position() -> None:
    """A restart looks for it in the stream, so it must not be a later one."""
    window = Window(LIMIT_BYTES)
    first, second, third = sent(50), sent(60), sent(70)
    for batch in (first, second, third):
        window.add(batch)

    window.acknowledge(third)
    assert (window.position, window.last) == (0, None)
    window.acknowledge(first)
    assert (window.position, window.last) == (50, transaction(50))
    window.acknowledge(second)
    assert (window.position, window.last) == (70, transaction(70))


def test_idle_lsn_becomes_the_position_once_nothing_is_in_flight() -> None:
    window, batch = Window(LIMIT_BYTES), sent(50)
    window.add(batch)

    window.offer(Lsn(70))
    assert window.position == 0
    window.acknowledge(batch)

    assert window.position == 70


def test_transaction_out_of_order_is_refused() -> None:
    window = Window(LIMIT_BYTES, Lsn(10))
    window.add(sent(50))
    window.add(sent())

    with pytest.raises(ValueError, match="not above 0/32"):
        window.add(sent(50))
    with pytest.raises(ValueError, match="not above"):
        Window(LIMIT_BYTES, Lsn(10)).add(sent(10))
