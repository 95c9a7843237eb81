"""A failure in a batch costs few transactions, and few repeated calls."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from walferry.inbox.processing.batch_sizes import BatchSizes


def transactions(are_failing, limit):
    """Return each transaction's first message, size and number of handler calls."""
    sizes, done, made = BatchSizes(limit), 0, []
    while batch := are_failing[done : done + sizes.next()]:
        calls = batch.index(True) + 1 if True in batch else len(batch)
        made.append((done, len(batch), calls))
        if len(batch) > 1 and True in batch:
            sizes.failed(calls - 1)
        else:
            sizes.finished(len(batch), has_failed=True in batch)
            done += len(batch)
    return made


def test_batch_is_split_at_the_failing_message():
    made = transactions([n == 40 for n in range(100)], 100)

    assert made == [(0, 100, 41), (0, 40, 40), (40, 1, 1), (41, 59, 59)]


def test_full_batches_return_after_a_run_of_failures():
    made = transactions([True] * 100 + [False] * 3000, 500)

    assert made[-2][1] == 500
    assert len(made) < 140


@pytest.mark.parametrize(
    ("share", "most_transactions"),
    [(0, 0.002), (0.005, 0.04), (0.05, 0.4), (0.12, 0.8), (0.3, 1.01), (1, 1.01)],
)
def test_cost_of_failures(share, most_transactions):
    chance, count = random.Random(1), 20_000  # noqa: S311 - test data

    made = transactions([chance.random() < share for _ in range(count)], 500)

    assert len(made) <= most_transactions * count
    assert sum(calls for *_, calls in made) <= 1.4 * count


@given(st.lists(st.booleans()), st.integers(1, 50))
def test_no_batch_exceeds_the_limit_and_no_message_is_handled_thrice(failing, limit):
    made = transactions(failing, limit)

    assert all(size <= limit for _, size, _ in made)
    assert sum(calls for *_, calls in made) <= 2 * len(failing)
