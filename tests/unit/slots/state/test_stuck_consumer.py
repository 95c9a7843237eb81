"""A short sample is enough to judge a consumer that was already stuck."""

from dataclasses import replace

from slots.state import History, Level, Limits, Trend, Written, causes, diagnoses
from tests.unit.slots.readings import BEGIN, at, behind, idle, reading
from walferry_base.lsn import Lsn
from walferry_base.units import MB

WRITTEN = (Written(at(-600), Lsn(BEGIN - 290 * MB)),)


def verdicts(first, second=None, written=WRITTEN, **server):
    history = History(is_continuous=False)
    for seconds, slot in enumerate([first, second or first]):
        seen = reading(slot, seconds=seconds, wal=BEGIN + seconds * MB, **server)
        history.observe(replace(seen, written=written))
    (found,) = diagnoses(seen, history, Limits())
    return {one.kind.value: one.level for one in found.findings}


def test_consumer_with_old_unconfirmed_wal_is_reported_as_making_no_progress():
    assert verdicts(behind(300 * MB)) == {
        "no_progress": Level.WARNING,
        "time_to_loss": Level.CRITICAL,
    }


def test_consumer_that_confirms_during_the_sample_is_not_stuck():
    assert verdicts(behind(300 * MB), behind(295 * MB)) == {}


def test_consumer_that_just_connected_is_not_stuck():
    assert verdicts(behind(300 * MB, active_since=at(-5))) == {}


def test_imminent_loss_is_a_warning_without_pg_monitor():
    found = verdicts(behind(300 * MB), written=(), sees_sessions=False)
    assert found == {"time_to_loss": Level.WARNING}


def test_remedy_for_a_running_relay_points_to_cdc_status():
    slot = idle(relay_pid=7, is_walferry=True)
    (cause,) = causes(reading(slot, wal=BEGIN + MB), slot, Trend())
    assert (
        cause.remedy == "its relay is running but not streaming: `cdc status` shows why"
    )
