"""Only committed inserts that no poll has seen count as lost."""

import pytest

from cdc.position.record import DeletedRows, Tally, WriteCounters
from cdc.sources.polling.streaming.insert_counts import (
    CREDIT_PERIOD_MS,
    tallied,
    with_copies,
    with_loss,
)

START = Tally(WriteCounters("a", 100, 10, 50, 160), 1, 0, 0, 0)


def step(tally, *, polled=0, now_ms=1, scope="a", **added):
    before = tally.counters
    sums = {name: getattr(before, name) + count for name, count in added.items()}
    counters = before._replace(scope=scope, **sums)
    return tallied(tally, counters, polled=polled, number=1, now_ms=now_ms)


@pytest.mark.parametrize(
    ("changes", "lost"),
    [
        ({"inserted": 20, "deleted": 20, "committed": 40}, 20),
        ({"inserted": 20, "deleted": 1, "committed": 21, "polled": 19}, 1),
        pytest.param({"inserted": 20, "deleted": 20}, 0, id="rollback"),
        pytest.param({"inserted": 9, "deleted": 5, "committed": 5}, 0, id="retention"),
        pytest.param({"inserted": 5, "deleted": 5, "committed": -150}, 0, id="analyze"),
        pytest.param({"inserted": 5, "committed": 5}, 0, id="no delete"),
        pytest.param({"inserted": 5, "deleted": 5, "updated": -10}, 0, id="reset"),
        pytest.param(
            {"inserted": 5, "deleted": 5, "committed": 10, "scope": "b"}, 0, id="attach"
        ),
    ],
)
def test_count_of_deleted_rows_is_a_lower_bound(changes, lost):
    assert step(START, **changes)[1] == lost


@pytest.mark.parametrize(("periods", "lost"), [(0, 0), (1, 0), (2, 5)])
def test_late_table_statistics_count_as_loss_only_after_a_grace_period(periods, lost):
    tally, _ = step(START, polled=5)
    for period in range(1, periods + 1):
        tally, _ = step(tally, now_ms=period * CREDIT_PERIOD_MS)

    assert step(tally, inserted=5, deleted=5, committed=10)[1] == lost


def test_counts_of_deleted_rows_accumulate():
    loss = with_loss(with_loss(with_loss(None, 0, 1), 1, 2), 3, 5)

    assert loss == with_loss(loss, 0, 10**12) == DeletedRows(4, 2, 5)
    assert "4 outbox rows were deleted" in loss.text
    assert "cdc switch slot" in loss.remedy


def test_row_with_a_copied_txid_is_excluded_from_the_loss_count_only_once():
    first = with_copies(START, 3)
    later, _ = tallied(first, START.counters, polled=0, number=1, now_ms=0)

    assert first.credit == with_copies(later, 3).credit == 3
    assert with_copies(later, 5).credit == 5
    assert with_copies(later, 1).credit == 3
