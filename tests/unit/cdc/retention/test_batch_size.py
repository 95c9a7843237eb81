"""A batch grows to about a tenth of a second, within its limits."""

from hypothesis import given
from hypothesis import strategies as st

from cdc.retention.batch_size import BatchSize


def settled(size, *, fixed_s, row_s):
    for _ in range(30):
        size.adapt(size.size, fixed_s + size.size * row_s)
    return size.size


@given(fixed_s=st.floats(0, 0.05), row_s=st.floats(5e-6, 1e-4))
def test_batch_settles_just_under_a_tenth_of_a_second(fixed_s, row_s):
    rows = settled(BatchSize(100, 20_000), fixed_s=fixed_s, row_s=row_s)

    assert 0.07 < fixed_s + rows * row_s < 0.1


@given(st.lists(st.tuples(st.floats(0, 1), st.floats(0, 10))), st.integers(1, 50_000))
def test_size_stays_within_its_limits_and_at_most_doubles(batches, largest):
    size = BatchSize(100, largest)

    for share, took_s in batches:
        before = size.size
        size.adapt(int(share * before), took_s)
        assert min(100, largest) <= size.size <= min(2 * before, largest)


def test_slow_commit_keeps_the_smallest_size():
    assert settled(BatchSize(100, 20_000), fixed_s=0.5, row_s=0) == 100


def test_batch_that_ran_out_of_rows_changes_nothing():
    size = BatchSize(100, 20_000)
    rows = settled(size, fixed_s=0, row_s=1e-5)

    size.adapt(3, 0.001)

    assert size.size == rows


def test_halving_ends_at_the_smallest_size():
    size = BatchSize(100, 300)
    settled(size, fixed_s=0, row_s=0)

    size.halve()
    half = size.size
    size.halve()

    assert (half, size.size) == (150, 100)
