"""Only committed inserts that no poll has seen count as lost."""

import pytest

from cdc.position.record import DeletedRows, TableState, Tally, WriteCounters
from cdc.sources.polling.streaming.insert_counts import (
    CREDIT_PERIOD_MS,
    REPORT_MS,
    Reading,
    tallied,
    with_copies,
    with_loss,
    with_polled,
    with_state,
)

START = Tally(WriteCounters("a", 100, 10, 50, 160), 1, 0, 0, 0)
STATE = TableState("files", analyzed=0, rows=50, xmin=700, at_ms=0)


def step(tally, *, polled=0, now_ms=1, scope="a", **added):
    states = STATE, STATE._replace(files=added.pop("files", STATE.files))
    proven = added.pop("proven", 0)
    before = tally.counters
    sums = {name: getattr(before, name) + count for name, count in added.items()}
    counters = before._replace(scope=scope, **sums)
    reading = Reading(counters, states, proven)
    return tallied(with_polled(tally, polled, 1), reading, now_ms)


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
        pytest.param(
            {"inserted": 9, "committed": 5, "polled": 1, "files": "new"},
            4,
            id="truncate",
        ),
        pytest.param({"inserted": 5, "files": "new"}, 0, id="rollback and truncate"),
        pytest.param(
            {"inserted": 5, "deleted": 55, "committed": -160, "proven": 9},
            5,
            id="proven after analyze",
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


def test_truncate_is_remembered_until_its_rows_have_been_reported():
    states, remembered = with_state((), STATE), []
    for at_ms in range(REPORT_MS - 1, 4 * REPORT_MS, REPORT_MS // 2):
        states = with_state(states, STATE._replace(files="new", at_ms=at_ms))
        remembered.append(Reading(START.counters, states).may_be_truncated)

    assert remembered == [True] * 3 + [False] * 4


def test_counts_of_deleted_rows_accumulate():
    loss = with_loss(with_loss(with_loss(None, 0, 1), 1, 2), 3, 5)

    assert loss == with_loss(loss, 0, 10**12) == DeletedRows(4, 2, 5)
    assert "4 outbox rows were deleted" in loss.text
    assert "cdc switch slot" in loss.remedy


def test_row_with_a_copied_txid_is_excluded_from_the_loss_count_only_once():
    first = with_copies(START, 3)
    later, _ = step(first)

    assert first.credit == with_copies(later, 3).credit == 3
    assert with_copies(later, 5).credit == 5
    assert with_copies(later, 1).credit == 3
