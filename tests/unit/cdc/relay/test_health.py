"""The assessment that every report of a relay's health derives from."""

import pytest

from cdc.position.record import DeletedRows, KnownLosses, LostTopic, Outage
from cdc.position.record.losses import RowsBeforeStart, SkippedRows
from cdc.relay.health import Activity, Evidence, Problem, assess, readiness
from cdc.runtime.relay_states import OPERATOR, State
from cdc.sinks.interface import DelayReason
from slots.state import Finding, Kind, Level
from walferry_base.lsn import ZERO

STREAMING = State.STREAMING


def health_of(activity, **evidence):
    obstacles = readiness(activity).obstacles("relay-0")
    return assess(Evidence(state=activity.state, obstacles=obstacles, **evidence))


def alarm(kind, text="a threshold is reached"):
    return Finding(kind, Level.WARNING, text, "look")


@pytest.mark.parametrize("state", State)
def test_only_a_ready_process_is_healthy_and_only_a_pause_raises_an_alarm(state):
    activity = Activity(state=state)

    health = health_of(activity)

    is_ready = state in (STREAMING, State.STANDBY)
    assert readiness(activity).is_ready == (not health.problems) == is_ready
    assert bool(health.own_alarms) == (state in OPERATOR)
    assert (health.level is Level.CRITICAL) == (state in {*OPERATOR, State.STUCK})


@pytest.mark.parametrize(
    "facts",
    [
        {"troubles": ["no connection"], "is_stalled": True},
        {"troubles": ["no such topic"], "window_full_s": 5, "unacknowledged_s": 61},
        {"unacknowledged_s": 61},
        {"standby_wait": Problem("slot b is behind", "start b")},
    ],
)
def test_readiness_and_health_give_the_same_reason_for_a_blocked_delivery(facts):
    activity = Activity(state=STREAMING, **facts)

    found, health = readiness(activity), health_of(activity)

    assert not found.is_ready
    assert [one.reason for one in health.problems] == [found.reason]
    assert health.level is Level.WARNING


@pytest.mark.parametrize(
    "facts",
    [
        {"troubles": ["retrying 1 key"], "unacknowledged_s": 3600},
        {"troubles": ["retrying 1 key"], "window_full_s": 5},
        {"unsent_s": 61},
    ],
)
def test_delay_that_a_successor_would_inherit_is_a_problem_of_a_ready_leader(facts):
    activity = Activity(state=STREAMING, **facts)

    found, health = readiness(activity), health_of(activity)

    assert found.is_ready
    assert [one.reason for one in health.problems] == [found.reason]


def test_blocked_recovery_shows_what_it_waits_for_instead_of_why_it_started():
    activity = Activity(
        state=State.RESNAPSHOT,
        reason="the slot is lost",
        remedy="cdc resnapshot",
        troubles=["no such topic"],
    )

    (problem,) = health_of(activity).problems

    assert problem.reason.endswith("wait: no such topic")
    assert problem.remedy == "see the log of relay-0"


@pytest.mark.parametrize("state", [STREAMING, State.RESNAPSHOT])
def test_first_delay_is_shown_with_its_remedy_and_the_others_are_counted(state):
    troubles = [DelayReason("status 422", "park it"), "status 503", "status 403"]

    (problem,) = health_of(Activity(state=state, troubles=troubles)).problems

    assert "status 422" in problem.reason
    assert "2 more" in problem.reason
    assert problem.remedy == "park it"


def test_running_recovery_does_not_ask_the_operator_to_start_one():
    activity = Activity(
        state=State.RESNAPSHOT, reason="the slot is lost", remedy="cdc recover"
    )

    (problem,) = health_of(activity).problems

    assert problem.reason == activity.reason
    assert problem.remedy != activity.remedy


def test_recovery_is_a_warning_only_while_it_is_blocked():
    activity = Activity(state=State.RESNAPSHOT)

    assert health_of(activity).level is Level.OK
    assert health_of(activity, is_blocked=True).level is Level.WARNING


@pytest.mark.parametrize(
    ("kind", "evidence"),
    [
        (Kind.OUTAGE, {"losses": KnownLosses(outage=Outage(None, ZERO, 1, 2))}),
        (Kind.OUTAGE, {"losses": KnownLosses(skipped_rows=SkippedRows(1, 2))}),
        (Kind.OUTAGE, {"losses": KnownLosses(rows_before_start=RowsBeforeStart(1))}),
        (Kind.ROWS_DELETED, {"losses": KnownLosses(deleted_rows=DeletedRows(1, 1, 2))}),
        (
            Kind.TOPIC_LOST,
            {"losses": KnownLosses(lost_topics=(LostTopic("a", 1), LostTopic("b", 1)))},
        ),
        (Kind.PARKED, {"parked": 1}),
        (Kind.RETENTION_STALLED, {"retention": alarm(Kind.RETENTION_STALLED)}),
    ],
)
def test_relays_own_findings_are_both_a_problem_and_an_alarm(kind, evidence):
    health = health_of(Activity(state=STREAMING), **evidence)

    (raised,) = health.own_alarms
    assert raised.kind is kind
    assert health.problems == [Problem(raised.text, raised.remedy)]
    assert health.level is raised.level


def test_lost_tasks_and_lost_events_each_get_their_remedy_once():
    names = ("account", "amqp.message", "order")
    lost = tuple(LostTopic(f"outbox.event.{name}", 1) for name in names)

    health = health_of(Activity(state=STREAMING), losses=KnownLosses(lost_topics=lost))

    (problem,) = health.problems
    assert problem.remedy.count("cdc audit") == 1
    assert problem.remedy.count("cdc replay --since") == 1


def test_relays_own_alarms_and_server_advice_are_not_health_problems():
    alarms = [alarm(Kind.PARKED), alarm(Kind.NO_WAL_LIMIT)]

    assert health_of(Activity(state=STREAMING), alarms=alarms).problems == []


def test_alarm_that_repeats_the_current_error_is_omitted():
    activity = Activity(state=State.SLOT_LOST, reason="refused", remedy="fix it")
    lag = alarm(Kind.LAG)
    alarms = [alarm(Kind.LOST), alarm(Kind.READING_FAILED, "no login"), lag]

    health = health_of(activity, alarms=alarms, postgres_fails=True)

    assert health.problems == [Problem("refused", "fix it"), Problem(lag.text, "look")]


def test_alarm_is_kept_although_its_text_contains_the_current_error():
    activity = Activity(state=State.RETRYING, reason="refused")
    failed = alarm(Kind.READING_FAILED, "db: refused")

    assert health_of(activity, alarms=[failed]).findings == (failed,)


@pytest.mark.parametrize("count", [1, 500])
def test_problem_of_parked_events_has_their_count_and_the_oldest_reason(count):
    health = health_of(Activity(state=STREAMING), parked=count, parked_reason="no id")

    (problem,) = health.problems
    assert str(count) in problem.reason.split()
    assert problem.reason.endswith("no id")


def test_recovery_that_a_transaction_blocks_has_its_remedy():
    wait = "pid 7 blocks the new slot", "end it"

    found = readiness(Activity(state=State.RESNAPSHOT, recovery_wait=wait))

    assert found.cause.endswith(wait[0])
    assert found.remedy == wait[1]


def test_rows_withheld_from_a_compacted_topic_are_an_alarm():
    health = health_of(Activity(state=STREAMING), undecided=2)

    (alarm,) = health.own_alarms
    assert (alarm.kind, health.level) == (Kind.PARKED, Level.WARNING)
    assert "2 rows" in alarm.text
    assert "cdc replay --id" in alarm.remedy
    assert "cdc parked discard --skipped" in alarm.remedy
