"""Comparing two counts of the outbox reveals copied rows, and nothing else does."""

from hypothesis import given
from hypothesis import strategies as st

from cdc.position import Copies
from cdc.position.record import Census, FoundCopies, PollId, parse
from cdc.sources.polling.census import (
    MAX_BUCKETS,
    Histogram,
    copied_between,
    has_shrunk,
    joined,
)
from tests.unit.cdc.position.positions import position

SETTLED, XMIN = 5000, 5100
old_rows = st.lists(st.integers(1, SETTLED + 50), max_size=100)
new_rows = st.lists(st.integers(SETTLED, 9000), max_size=100)


def census(txids, *, polled=0):
    rows = Histogram()
    for txid in txids:
        rows.add(txid, 1)
    buckets = tuple(sorted(rows.buckets.items()))
    return Census(0, 1, rows.shift, buckets, SETTLED, XMIN, PollId(1, 1), polled)


@given(old_rows)
def test_histogram_counts_every_row_in_few_buckets(txids):
    counted = census(txids)

    assert len(counted.buckets) <= MAX_BUCKETS
    assert sum(rows for _, rows in counted.buckets) == len(txids)


@given(old_rows, new_rows, st.integers(0, 9), st.randoms())
def test_polled_and_deleted_rows_are_no_copies(old, new, later, rng):
    left = [txid for txid in old + new if rng.random() < 0.9]
    before, after = census(old, polled=len(new) + later), census(left, polled=later)

    assert copied_between(before, after) == (0, None)
    assert has_shrunk(before, after) == (len(left) < len(old + new))


@given(
    old_rows, new_rows, st.integers(0, 9), st.lists(st.integers(1, 9000), min_size=1)
)
def test_every_copy_is_found_if_no_row_was_deleted(old, new, later, copies):
    before = census(old, polled=len(new) + later)

    rows, found = copied_between(before, census(old + new + copies, polled=later))

    assert (rows, found.since) == (len(copies), XMIN)
    assert all(found.first <= txid < found.end for txid in copies)


def test_deleting_other_transactions_does_not_hide_a_copy():
    before = census(range(1000, 4000), polled=7)

    _, found = copied_between(before, census([*range(2000, 4000), 3500]))

    assert found.first <= 3500 < found.end <= found.first + 128


def test_findings_are_joined():
    one, other = FoundCopies(5, 9, 100), FoundCopies(20, 30, 90)

    assert joined(one, other) == FoundCopies(5, 30, 90)
    assert joined(one, None) == joined(None, one) == one


def test_census_and_finding_are_stored_with_the_position():
    copies = Copies(0, 1, 2, 3, 4, "", 5, 6, FoundCopies(7, 8, 9))
    stored = position().with_coverage(copies=copies)
    stored = stored.with_polling(poll=PollId(1, 1), census=census([3, 4]))

    assert parse(stored.document()) == stored
