"""A relay pages when the Prometheus rules would, and beats only while it delivers."""

import pytest

from cdc.app.alerting.delivery import DeliveryWatch, Sample
from cdc.errors import RecordRefused
from cdc.parking.policy import PARKS_KEY
from cdc.relay.health import Problem
from cdc.runtime.relay_states import State
from slots.alarm_tracker import Alarm
from slots.state import Kind, Level
from tests.unit.slots.readings import at
from walferry_base.errors import runbook


class Process:
    def __init__(self):
        self.watch, self.now_s, self.beats = DeliveryWatch(180, 0), 0, 0

    def spends(self, seconds, state, *, other=None, **facts):
        """Return the alarm's level after some time in a state."""
        for _ in range(seconds):
            self.now_s += 1
            sample = Sample(state=State(state), **facts)
            self.watch.observe(sample, self.now_s, other_delivers=other)
            self.beats += self.watch.is_delivering
        return self.watch.incident.level if self.watch.incident else Level.OK


@pytest.fixture
def relay():
    return Process()


@pytest.mark.parametrize("state", ["retrying", "waiting", "starting", "streaming"])
def test_outage_pages_once_it_lasts_and_until_delivery_resumes(relay, state):
    facts = {"oldest_event_s": 61, "obstacle": Problem("down", "start it")}

    assert not relay.spends(179, state, **facts)
    assert relay.spends(1, state, **facts) is Level.CRITICAL
    assert (relay.watch.incident.remedy, relay.beats) == ("start it", 0)
    assert relay.spends(5, "streaming", sessions=2)
    assert not relay.spends(6, "streaming", sessions=2)
    assert relay.beats
    assert not relay.spends(179, state, **facts)


@pytest.mark.parametrize(
    ("failing", "between", "seconds"),
    [
        ("retrying", "streaming", 5),
        ("stuck", "streaming", 40),
        ("retrying", "standby", 90),
    ],
)
def test_relay_that_looks_well_between_failures_pages(relay, failing, between, seconds):
    for _ in range(18):
        relay.spends(10, failing)
        level = relay.spends(seconds, between)

    assert (level, relay.beats) == (Level.CRITICAL, 0)


def test_reconnecting_relay_that_makes_progress_pages_nobody(relay):
    relay.spends(11, "streaming")

    for count in range(200):
        relay.spends(1, "streaming", acknowledged_events=count)
        assert not relay.spends(2, "retrying", acknowledged_events=count)


def test_catch_up_after_a_slow_failover_pages_nobody(relay):
    relay.spends(170, "retrying")

    assert not relay.spends(60, "streaming", oldest_event_s=170)


def test_takeover_and_freeze_page_nobody(relay):
    relay.spends(179, "standby")
    relay.now_s += 3600

    assert not relay.spends(60, "starting")


def test_lost_slot_pages_at_once_and_an_upgrade_has_time(relay):
    assert Process().spends(1, "slot_lost") is Level.CRITICAL
    assert relay.spends(179, "position_mismatch") is Level.WARNING
    assert relay.spends(1, "position_mismatch") is Level.CRITICAL


def test_restart_does_not_clear_a_stop_while_its_event_is_pending(relay):
    relay.watch.stopped(Sample(state=State.STOPPED, obstacle=Problem("rejected", "")))

    assert relay.spends(1, "position_mismatch") is Level.CRITICAL
    assert relay.spends(30, "streaming", oldest_event_s=40) is Level.CRITICAL


def test_standby_clears_its_alarm_when_the_leader_delivers(relay):
    assert not relay.watch.is_in_doubt
    relay.spends(180, "retrying")

    assert relay.spends(600, "standby", other=False) is Level.CRITICAL
    assert relay.watch.is_in_doubt
    assert relay.spends(1, "retrying", other=True) is Level.WARNING
    assert not relay.spends(1, "standby", other=True)
    assert not relay.beats


@pytest.mark.parametrize(
    ("history", "is_certain"),
    [
        ([], False),
        (["standby"], False),
        (["streaming"], True),
        (["resnapshot"], True),
        (["streaming", "standby"], False),
    ],
)
def test_only_the_last_leader_is_certain_that_nobody_delivers(
    relay, history, is_certain
):
    for state in history:
        relay.spends(20, state, other=state == "standby")

    assert relay.spends(180, "retrying") is Level.CRITICAL
    assert relay.watch.incident.is_certain is is_certain


def test_leader_that_wakes_from_a_freeze_does_not_vouch_for_delivery(relay):
    relay.spends(20, "streaming")
    relay.now_s += 3600

    relay.spends(1, "streaming")

    assert not relay.watch.is_delivering


def covers(relay, kind, level=Level.CRITICAL):
    texts = dict.fromkeys(("slot_name", "slot_type", "database", "text", "remedy"), "")
    return relay.watch.covers(Alarm(kind=kind, level=level, since=at(0), **texts))


def test_incident_covers_its_consequences_until_they_have_had_time_to_end(relay):
    assert not covers(relay, Kind.LAG)
    relay.spends(180, "retrying")
    relay.spends(60, "streaming")
    assert covers(relay, Kind.LAG)
    assert not covers(relay, Kind.BUDGET)
    relay.spends(180, "streaming")
    assert not covers(relay, Kind.LAG)


def test_lost_slot_is_left_to_the_relay_unless_it_cannot_get_that_far(relay):
    assert covers(relay, Kind.LOST)
    assert not covers(relay, Kind.LOST, Level.WARNING)
    relay.spends(180, "retrying")
    assert not covers(relay, Kind.LOST)


def test_new_attempt_keeps_the_cause_of_the_last_one(relay):
    relay.spends(179, "retrying", obstacle=Problem("refused", "start it"))

    assert relay.spends(5, "starting") is Level.CRITICAL
    assert relay.watch.incident.detail == "refused"


PARK = "to continue without this event: cdc parked park 1"
ADOPT = "to skip the transaction: cdc adopt --accept-gap 0/1"


@pytest.mark.parametrize(
    ("logged", "paged"),
    [
        (f"fix it; {PARKS_KEY}; {PARK}; {ADOPT}", f"{PARK}; {PARKS_KEY}; or fix it"),
        (f"{PARK}; {ADOPT}", PARK),
        (ADOPT, ADOPT),
    ],
)
def test_page_for_a_rejected_event_offers_parking_first(relay, logged, paged):
    facts = {
        "obstacle": Problem("no", logged),
        "runbook": runbook(RecordRefused.section),
    }

    relay.watch.stopped(Sample(state=State.STOPPED, **facts))

    assert relay.watch.incident.remedy == paged
