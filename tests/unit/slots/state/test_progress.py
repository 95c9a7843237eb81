"""A consumer is judged by its progress, whether or not a reading finds it connected."""

from dataclasses import replace

import pytest

from slots.alarm_tracker import Alarms
from slots.state import History, Limits, Written, diagnoses
from slots.state.causes import all_causes
from tests.unit.slots.readings import BEGIN, at, behind, idle, reading, seen
from walferry_base.lsn import Lsn
from walferry_base.units import MB

HOUR = range(0, 3600, 10)
STALL = [("raised", "no_progress", "warning"), ("raised", "no_progress", "critical")]


def changes(readings):
    history, alarms = History(), Alarms(Limits())
    return [
        (change.state, change.alarm.kind, change.alarm.level.word)
        for taken in readings
        for change in alarms.observe(taken, history)
    ]


def absent(second, lag=20 * MB, **facts):
    return reading(behind(lag, active=False, active_pid=None, **facts), seconds=second)


def connected(second, lag=20 * MB, **facts):
    return reading(behind(lag, **facts), seconds=second)


def read_by_a_job(second, *, until=3600):
    position = Lsn(BEGIN + min(second, until) // 120 * 120 * MB)
    job = idle(restart_lsn=position, confirmed_flush_lsn=position, safe_wal_bytes=None)
    return reading(job, seconds=second, wal=BEGIN + min(second, until + 1) * MB)


@pytest.mark.parametrize(
    "loop",
    [
        lambda second: absent(second, inactive_since=at(second - 2)),
        lambda second: absent(second, inactive_since=at(second // 240 * 240)),
        lambda second: absent(second, 500, decoded_transactions=second),
        lambda second: absent(second) if second % 120 == 0 else connected(second),
    ],
    ids=["unseen", "with_backoff", "small_lag", "mostly_connected"],
)
def test_crash_loop_raises_one_lasting_alarm(loop):
    assert changes(map(loop, HOUR)) == STALL


def test_progress_clears_the_alarm():
    loop = [absent(second, inactive_since=at(second)) for second in HOUR]

    assert changes([*loop, connected(3600, 18 * MB)])[-1][0] == "cleared"


def test_consumer_that_returns_after_an_outage_is_not_stuck():
    outage = [connected(-10), *map(absent, HOUR), connected(3600)]

    assert {kind for _, kind, _ in changes(outage)} == {"inactive"}


@pytest.mark.parametrize(
    "healthy",
    [
        read_by_a_job,
        lambda second: absent(second, 0 if second else 500),
        lambda second: absent(second, 500, inactive_since=at(second)),
        lambda second: connected(
            second, 500, active_pid=min(second, 30), decoded_transactions=second
        ),
    ],
    ids=["job", "job_on_idle_server", "job_that_peeks", "restarted_without_heartbeat"],
)
def test_healthy_consumer_raises_no_alarm(healthy):
    assert changes(map(healthy, HOUR)) == []


@pytest.mark.parametrize(("lag", "kinds"), [(20 * MB, ["inactive"]), (MB, [])])
def test_short_sample_is_healthy_only_if_the_slot_advances(lag, kinds):
    history, second = (
        History(is_continuous=False),
        absent(1, lag, decoded_transactions=1),
    )
    history.observe(absent(0))
    history.observe(second)

    (found,) = diagnoses(second, history, Limits())

    assert [finding.kind for finding in found.findings] == kinds


def test_job_that_stops_is_reported_without_advice_to_drop_its_slot():
    (alarm,) = seen(*(read_by_a_job(second, until=600) for second in HOUR)).alarms

    assert alarm.kind == "inactive"
    assert "slots drop" not in alarm.remedy


@pytest.mark.parametrize(("left_s", "kind"), [(-3, "no_progress"), (-400, "inactive")])
def test_one_reading_shows_a_consumer_that_has_just_failed(left_s, kind):
    written = (Written(at(-900), Lsn(BEGIN - MB)),)

    view = seen(replace(absent(0, inactive_since=at(left_s)), written=written))

    assert [alarm.kind for alarm in view.alarms] == [kind]


def test_inactivity_counts_from_the_end_of_an_initial_copy():
    def copying(second):
        pid = 7 if second < 3000 else None
        return absent(second, inactive_since=at(0), initial_copy_pid=pid)

    assert changes(copying(second) for second in range(0, 3200, 10)) == []
    assert changes(map(copying, HOUR)) == [("raised", "inactive", "warning")]


def test_slot_with_an_initial_copy_is_explained_and_never_to_be_dropped():
    taken = absent(0, initial_copy_pid=7, catalog_xmin_age=10**9)
    (found,) = diagnoses(taken, seen(taken).history, Limits())

    assert [cause.who for cause in all_causes(found)] == ["initial_copy", "xmin"]
    assert [finding.kind for finding in found.findings] == ["xmin_age"]
    assert "slots drop" not in str((found.findings, all_causes(found)))
