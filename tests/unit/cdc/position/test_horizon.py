"""No row that may be unpublished lies below the horizon, in any history."""

from dataclasses import dataclass, field, replace

from hypothesis import given
from hypothesis import strategies as st

from cdc.position import (
    LastTransaction,
    Overlap,
    Position,
    TransactionSample,
    acknowledged,
    ended_by_ms,
    horizon_at,
    parse,
    read_back_from_ms,
    sampled,
)
from cdc.position.horizon import (
    MAX_SAMPLES,
    passed,
    passed_below,
    read_until_ms,
    rewound,
)
from cdc.position.record import PollId, Savepoints
from tests.unit.cdc.relay.parts import stored_position
from walferry_base.lsn import Lsn


@dataclass
class History:
    """Simulated transactions, which get an xid at BEGIN and an LSN when they end."""

    next_xid: int = 1000
    lsn: int = 100
    clock_ms: int = 1
    open: list[list[int]] = field(default_factory=list)
    ended: list[tuple[int, list[int]]] = field(default_factory=list)
    begun_at: dict[int, int] = field(default_factory=dict)

    def begin(self) -> None:
        self.open.append([self._xid()])

    def savepoint(self, which: int) -> None:
        if self.open:
            self.open[which % len(self.open)].append(self._xid())

    def commit(self, which: int) -> None:
        if self.open:
            self.lsn += 10
            self.ended.append((self.lsn, self.open.pop(which % len(self.open))))

    def sample(self) -> TransactionSample:
        tops = [xids[0] for xids in self.open]
        xmin = min(tops, default=self.next_xid)
        self.lsn += 1  # unrelated WAL
        subs = sorted(xid for xids in self.open for xid in xids[1:])
        savepoints = Savepoints([*subs[2:], self.next_xid][0], tuple(subs[:2]))
        return TransactionSample(
            xmin, self.next_xid, Lsn(self.lsn), self.clock_ms, tuple(tops), savepoints
        )

    def _xid(self) -> int:
        self.clock_ms += 1
        self.begun_at[self.next_xid] = self.clock_ms
        self.next_xid += 1
        return self.next_xid - 1


STEPS = st.lists(
    st.tuples(
        st.sampled_from(["begin", "savepoint", "commit", "sample", "acknowledge"]),
        st.integers(0, 20),
    ),
    min_size=40,  # a short history rarely gets as far as a horizon
    max_size=120,
)


@given(STEPS)
def test_xid_horizon_never_passes_an_unacknowledged_transaction(
    steps: list[tuple[str, int]],
) -> None:
    history, position = History(), stored_position(0)
    for step, number in steps:
        match step:
            case "begin":
                history.begin()
            case "savepoint":
                history.savepoint(number)
            case "commit":
                history.commit(number)
            case "sample":
                position = sampled(position, history.sample())
            case _:
                position = acknowledged(
                    position, Lsn(max(position.end_lsn, history.lsn - number * 7))
                )
        check(history, position)


def check(history: History, position: Position) -> None:
    assert len(position.coverage.samples) <= MAX_SAMPLES
    if position.coverage.horizon is None:
        return
    waiting = [
        xid for lsn, xids in history.ended if lsn > position.end_lsn for xid in xids
    ]
    known = passed(parse(position.document()), [one[0] for one in history.open])
    assert not any(map(known.includes, waiting))
    waiting += [xid for xids in history.open for xid in xids]
    assert all(xid >= position.coverage.horizon for xid in waiting)
    since_ms = read_back_from_ms(position, position.coverage.horizon)
    begun = [
        at for xid, at in history.begun_at.items() if xid >= position.coverage.horizon
    ]
    assert all(at >= since_ms for at in begun)


def test_xid_horizon_never_moves_backwards() -> None:
    position = sampled(stored_position(0), TransactionSample(50, 60, Lsn(10), 1))
    position = acknowledged(position, Lsn(10))
    assert position.coverage.horizon == 50
    assert acknowledged(position, Lsn(11)).coverage.horizon == 50


def test_outdated_xid_sample_is_ignored() -> None:
    position = sampled(stored_position(0), TransactionSample(50, 60, Lsn(10), 1))
    assert sampled(position, TransactionSample(40, 60, Lsn(10), 2)) == position


def test_xid_horizon_at_an_lsn_is_the_xmin_sampled_before_it() -> None:
    position = stored_position(0)
    for number in (10, 20, 30):
        position = sampled(
            position, TransactionSample(number, number + 5, Lsn(number), number)
        )
    position = acknowledged(position, Lsn(35))
    assert horizon_at(position, Lsn(25)) == 20
    assert horizon_at(position, Lsn(35)) == 30
    assert horizon_at(position, Lsn(9)) is None
    assert horizon_at(stored_position(0, horizon=7), Lsn(1)) == 7


def test_read_back_starts_at_the_last_sample_before_the_transaction_began() -> None:
    position = stored_position(
        0,
        samples=(
            TransactionSample(1, 5, Lsn(1), 100),
            TransactionSample(5, 9, Lsn(2), 200),
        ),
    )
    assert read_back_from_ms(position, 5) == 100
    assert read_back_from_ms(position, 9) == 200
    assert read_back_from_ms(position, 4) == 0


def test_resnapshot_overlap_is_cleared_once_its_end_lsn_is_acknowledged() -> None:
    overlap = Overlap("1:1:", Lsn(50))
    position = stored_position(10, overlap=overlap)
    assert acknowledged(position, Lsn(49)).recovery.overlap == overlap
    assert acknowledged(position, Lsn(50)).recovery.overlap is None


def test_time_of_an_xid_horizon_comes_from_the_first_sample_that_reaches_it() -> None:
    samples = [
        TransactionSample(xmin, xmin, Lsn(xmin), xmin * 10) for xmin in (5, 7, 7, 9)
    ]
    position = replace(stored_position(9), stored_at_ms=99).with_coverage(
        samples=tuple(samples)
    )
    assert [ended_by_ms(position, horizon) for horizon in (4, 6, 7, 9)] == [
        50,
        70,
        70,
        90,
    ]
    assert ended_by_ms(position, 10) == 99


def test_open_transaction_does_not_keep_later_ones_from_counting_as_published():
    sample = TransactionSample(50, 99, Lsn(10), 1, (50, 55))
    position = acknowledged(sampled(stored_position(0), sample), Lsn(10))
    crowded = sampled(
        position, TransactionSample(50, 99, Lsn(11), 1, (*range(50, 90),))
    )

    bounds = [passed_below(position, one) for one in ({50, 55}, {50}, {55})]

    assert (position.coverage.horizon, bounds) == (50, [99, 55, 50])
    assert passed_below(position.with_coverage(samples=()), {50, 55}) == 50
    later = sampled(position, TransactionSample(99, 99, Lsn(12), 1))
    assert acknowledged(later, Lsn(12)).coverage.running is None
    assert passed_below(acknowledged(later, Lsn(12)), ()) == 99
    assert 50 < passed_below(acknowledged(crowded, Lsn(11)), range(50, 90)) < 90


def test_only_an_open_transaction_and_its_savepoints_count_as_pending():
    sample = TransactionSample(50, 55, Lsn(10), 1, (50,), Savepoints(54, (52,)))
    position = acknowledged(sampled(stored_position(0), sample), Lsn(10))

    known = passed(parse(position.document()), ())

    assert [xid for xid in range(49, 56) if known.includes(xid)] == [49, 51, 53]


def test_txid_tells_whether_a_polled_row_is_from_an_open_transactions_savepoint():
    sample = TransactionSample(50, 55, Lsn(10), 1, (50,))
    position = acknowledged(sampled(stored_position(0), sample), Lsn(10))

    known = passed(position.with_polling(poll=PollId(1, 1)), ())

    rows = (50, 50), (52, 50), (52, 51), (53, 53), (55, 51)
    assert [row for row in rows if known.includes(*row)] == [(52, 51), (53, 53)]


def test_rewinding_forgets_the_samples_and_the_horizon_after_an_lsn():
    early, late = (TransactionSample(n, n, Lsn(n), n) for n in (10, 20))
    position = acknowledged(sampled(sampled(stored_position(0), early), late), Lsn(30))

    coverage = rewound(position, Lsn(15)).coverage

    assert (coverage.horizon, coverage.samples) == (10, (early,))
    assert rewound(position, Lsn(30)) == position


def test_events_are_read_until_the_last_proof_of_progress():
    def until_ms(*, event_ms=None, samples=()):
        last = event_ms and LastTransaction(Lsn(90), 7, event_ms * 1000, "e")
        taken = tuple(TransactionSample(1, 1, Lsn(lsn), ms) for lsn, ms in samples)
        return read_until_ms(
            stored_position(100, last_transaction=last, samples=taken, stored_at_ms=900)
        )

    assert until_ms(event_ms=20, samples=[(80, 10), (101, 800)]) == 20
    assert until_ms(event_ms=20, samples=[(100, 30), (101, 800)]) == 30
    assert until_ms(samples=[(101, 800)]) == 800
    assert until_ms() == 900
