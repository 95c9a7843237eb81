"""Pruning has stalled when it fails or rows pile up, but not for a few kept rows."""

import pytest

from cdc.retention import TablePruned
from cdc.retention.stall import Stall


def after(*rounds):
    stall = Stall()
    for number, counts in enumerate(rounds):
        if counts is None:
            stall.failed("denied", "grant", number)
        else:
            stall.finished(TablePruned(table="outbox", **counts), number)
    return stall


def test_stall_lasts_from_the_first_failure_to_the_first_good_round():
    assert after({}, None, None, {"unacknowledged": 1}).since_s == 1
    assert after(None, {}).since_s is None


def test_relay_that_is_behind_stalls_pruning_only_if_nothing_is_deleted():
    waiting = {"unacknowledged": 5, "awaited": ("rows stay for b", "start b")}

    assert after(waiting).remedy == "start b"
    assert after(waiting | {"deleted": 1}).since_s is None


@pytest.mark.parametrize("why", ["unproven", "parked", "ageless"])
def test_kept_rows_are_a_stall_only_while_they_pile_up(why):
    growing = [{why: rows} for rows in (1, 2, 2, 3, 4, 4)]

    stalled = after(*growing)

    assert stalled.since_s == 4
    assert stalled.reason.startswith("4 rows")
    assert after({}, *[{why: 1000}] * 9).since_s is None
    assert after(*growing, {why: 5, "deleted": 1}).since_s is None
    assert after(*growing, {why: 1}).since_s is None


def test_batch_job_may_hold_pruning_back_for_longer_than_other_causes():
    batch_job = {"unacknowledged": 5}
    other_relay = batch_job | {"awaited": ("rows stay for b", "start b")}

    assert not after(batch_job).is_alarming(20, 600)
    assert after(batch_job).is_alarming(20, 1800)
    assert after(other_relay).is_alarming(20, 20)
    assert after(batch_job, None).is_alarming(20, 20)
    assert not after({}).is_alarming(20, 1800)
