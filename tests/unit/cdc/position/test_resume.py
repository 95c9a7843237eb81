"""At the start of a stream, duplicates are dropped and divergence is detected."""

from typing import NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cdc.position import (
    LastTransaction,
    Overlap,
    Position,
    ResumeFilter,
    SourceMismatch,
)
from cdc.wal.changes import Begin, Commit
from tests.unit.cdc.relay.parts import stored_position
from walferry_base.lsn import Lsn

SIZE = 10


class Transaction(NamedTuple):
    """A transaction that commits at ``at``, and ends ten bytes later."""

    at: int
    xid: int
    has_rows: bool


def passes(resume_filter: ResumeFilter, transaction: Transaction) -> bool:
    """Pass a transaction through the filter; return whether its rows are published."""
    at, xid, has_rows = transaction
    resume_filter.begin(Begin(xid=xid, commit_lsn=Lsn(at), committed_at_us=xid * 7))
    published = has_rows and not resume_filter.is_already_published()
    resume_filter.commit(Commit(commit_lsn=Lsn(at), end_lsn=Lsn(at + SIZE)))
    return published


def position_at(end: int, last_transaction: Transaction | None) -> Position:
    return stored_position(
        end,
        last_transaction=last_transaction
        and LastTransaction(
            Lsn(last_transaction.at + SIZE),
            last_transaction.xid,
            last_transaction.xid * 7,
        ),
    )


HISTORY = st.lists(st.booleans(), min_size=1, max_size=20).map(
    lambda rows: [
        Transaction(100 + 20 * number, 700 + number, has_rows)
        for number, has_rows in enumerate(rows)
    ]
)


@given(HISTORY, st.data())
def test_only_events_after_the_stored_position_pass(
    history: list[Transaction], data: st.DataObject
) -> None:
    """The slot may lag behind the stored position by any amount."""
    known = data.draw(st.integers(0, len(history)))
    first = data.draw(st.integers(0, known))
    end = 100 + 20 * known - data.draw(st.sampled_from([0, 10])) if known else 100
    start = 100 + 20 * first - data.draw(st.sampled_from([0, 10])) if first else 90
    last_transaction = next(
        (one for one in reversed(history[:known]) if one.has_rows), None
    )
    resume_filter = ResumeFilter(
        position_at(end, last_transaction), start=Lsn(start), end_lsn=Lsn(end)
    )

    published = [one for one in history[first:] if passes(resume_filter, one)]

    assert published == [one for one in history[known:] if one.has_rows]


@given(HISTORY, st.integers(1, 1000))
def test_diverged_history_is_refused_before_any_event_passes(
    history: list[Transaction], shift: int
) -> None:
    """A restored volume has other transactions at the same LSNs."""
    last_transaction = Transaction(
        history[-1].at, history[-1].xid + shift, has_rows=True
    )
    end = last_transaction.at + SIZE
    resume_filter = ResumeFilter(
        position_at(end, last_transaction), start=Lsn(90), end_lsn=Lsn(end)
    )

    assert not any(passes(resume_filter, one) for one in history)
    with pytest.raises(SourceMismatch, match="does not end at"):
        passes(resume_filter, Transaction(end + 5, 5000, has_rows=True))


def test_keepalive_past_a_missing_last_transaction_reveals_diverged_history() -> None:
    last_transaction = Transaction(100, 7, has_rows=True)
    resume_filter = ResumeFilter(
        position_at(200, last_transaction), start=Lsn(50), end_lsn=Lsn(200)
    )
    resume_filter.passed(Lsn(109))
    with pytest.raises(SourceMismatch):
        resume_filter.passed(Lsn(110))


def test_last_transaction_is_recognized_without_its_rows() -> None:
    """Its table may have been removed from the settings since."""
    last_transaction = Transaction(100, 7, has_rows=True)
    resume_filter = ResumeFilter(
        position_at(200, last_transaction), start=Lsn(50), end_lsn=Lsn(200)
    )
    passes(resume_filter, last_transaction._replace(has_rows=False))
    resume_filter.passed(Lsn(200))
    assert resume_filter.is_open


def test_unknown_events_before_the_stored_position_reveal_diverged_history() -> None:
    last_transaction = Transaction(100, 7, has_rows=True)
    resume_filter = ResumeFilter(
        position_at(200, last_transaction), start=Lsn(50), end_lsn=Lsn(200)
    )
    passes(resume_filter, last_transaction)
    passes(resume_filter, Transaction(120, 8, has_rows=False))
    with pytest.raises(SourceMismatch, match="has never seen"):
        passes(resume_filter, Transaction(140, 9, has_rows=True))


def test_rows_of_a_newly_configured_table_are_published() -> None:
    """Our history had no events there, but dropping them could lose data."""
    last_transaction = Transaction(100, 7, has_rows=True)
    resume_filter = ResumeFilter(
        position_at(200, last_transaction),
        start=Lsn(50),
        end_lsn=Lsn(200),
        has_new_tables=True,
    )
    assert not passes(resume_filter, last_transaction)
    assert passes(resume_filter, Transaction(140, 9, has_rows=True))


def test_skipped_lsn_range_is_dropped_and_not_mistaken_for_a_restore() -> None:
    """A server crash may undo the advance of the slot."""
    last_transaction = Transaction(100, 7, has_rows=True)
    position = position_at(200, last_transaction)
    resume_filter = ResumeFilter(
        position.with_recovery(given_up=Lsn(150)), start=Lsn(50), end_lsn=Lsn(200)
    )
    passes(resume_filter, last_transaction)
    assert not passes(resume_filter, Transaction(140, 8, has_rows=True))
    with pytest.raises(SourceMismatch, match="has never seen"):
        passes(resume_filter, Transaction(150, 9, has_rows=True))


def test_only_the_skipped_transaction_is_dropped() -> None:
    """Even if the transactions before it have to be resent."""
    position = position_at(100, None).with_recovery(skipped=(Lsn(140),))
    resume_filter = ResumeFilter(position, start=Lsn(100), end_lsn=Lsn(100))
    history = [Transaction(at, at, has_rows=True) for at in (120, 140, 160, 180)]

    assert [one.at for one in history if passes(resume_filter, one)] == [120, 160, 180]
    assert resume_filter.is_open


def test_duplicate_filtering_ends_at_the_stored_position() -> None:
    resume_filter = ResumeFilter(
        position_at(200, None), start=Lsn(50), end_lsn=Lsn(200)
    )
    assert not resume_filter.is_open
    resume_filter.passed(Lsn(199))
    assert not resume_filter.is_open
    resume_filter.passed(Lsn(200))
    assert resume_filter.is_open
    assert not resume_filter.is_already_published()


def test_nothing_is_filtered_if_the_slot_is_at_the_stored_position() -> None:
    last_transaction = Transaction(100, 7, has_rows=True)
    assert ResumeFilter(
        position_at(200, last_transaction), start=Lsn(200), end_lsn=Lsn(200)
    ).is_open


def test_row_outside_a_transaction_is_not_filtered() -> None:
    resume_filter = ResumeFilter(
        position_at(200, None), start=Lsn(50), end_lsn=Lsn(200)
    )
    assert not resume_filter.is_already_published()
    resume_filter.commit(Commit(commit_lsn=Lsn(60), end_lsn=Lsn(70)))


def test_transactions_published_by_the_resnapshot_are_dropped_from_the_stream() -> None:
    position = stored_position(100, overlap=Overlap("700:703:701", Lsn(300)))
    resume_filter = ResumeFilter(position, start=Lsn(100), end_lsn=Lsn(100))
    assert not resume_filter.is_open
    assert not passes(resume_filter, Transaction(120, 700, has_rows=True))
    assert passes(resume_filter, Transaction(140, 701, has_rows=True)), (
        "it was still running"
    )
    assert not passes(resume_filter, Transaction(160, 702, has_rows=True))
    assert passes(resume_filter, Transaction(180, 703, has_rows=True)), "it began later"
    resume_filter.passed(Lsn(300))
    assert resume_filter.is_open
