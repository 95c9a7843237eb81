"""``cdc status`` judges a relay from the gathered facts alone."""

from dataclasses import replace

import pytest

from cdc.audit.heartbeat import STALE_S, Heartbeat
from cdc.audit.status import RelayStatus, judge
from cdc.relay.health import Problem
from cdc.relay.lock import LockHolder
from cdc.relay.source_probe import Lag
from slots.state import Finding, Kind, Level

LEADER = Heartbeat(
    host="a",
    pid=1,
    state="streaming",
    ready=True,
    delivery="exactly_once",
    oldest_unacked_s=0,
    reason="",
    remedy="",
    age_s=1,
)
HOLDER = LockHolder(pid=7, application_name=None, address=None, streams=True)
STREAMING = RelayStatus("shop", processes=[LEADER], holder=HOLDER, parked=0)
STOPPED = RelayStatus("shop", processes=[], parked=0)
OBSTACLE = Problem("the slot is gone", "cdc recover")


def reasons(status, **changes):
    return [problem.reason for problem in judge(replace(status, **changes))]


def test_only_a_fresh_leader_is_healthy():
    assert reasons(STREAMING) == []
    assert reasons(STREAMING, processes=[replace(LEADER, age_s=STALE_S)])
    assert reasons(STOPPED)


@pytest.mark.parametrize("fact", ["errors", "doubts"])
def test_what_could_not_be_checked_is_a_problem(fact):
    assert reasons(STREAMING, **{fact: [OBSTACLE]}) == [OBSTACLE.reason]


def test_copy_hides_the_problems_whose_remedies_would_be_refused():
    copy = Problem("this is a clone", "set CDC_NAME")

    assert reasons(STOPPED, copy=copy, start_obstacles=[OBSTACLE]) == [copy.reason]


def test_lost_slot_is_reported_once():
    alarms = [Finding(Kind.LOST, Level.CRITICAL, "WAL was removed", "cdc recover")]
    facts = {"alarms": alarms, "start_obstacles": [OBSTACLE]}

    assert "WAL was removed" in str(reasons(STOPPED, **facts))
    assert reasons(STOPPED, **facts, is_slot_gone=True)[1:] == [OBSTACLE.reason]


def test_leaders_backlog_counts_only_if_the_source_does_not_know_the_age():
    backlog = [Finding(Kind.BACKLOG, Level.CRITICAL, "events are waiting", "wait")]

    assert reasons(STREAMING, backlog=backlog)
    assert reasons(STREAMING, backlog=backlog, lag=Lag(age_s=0)) == []


def test_start_is_tried_only_if_nothing_leads_and_both_servers_answer():
    unknown = replace(STOPPED, processes=None), replace(STOPPED, parked=None)
    others = STREAMING, replace(STOPPED, is_paused=True), *unknown

    assert STOPPED.is_down
    assert not any(status.is_down for status in others)
