"""Each raise, level change and clearing of an alarm is reported exactly once."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from slots.alarm_tracker import Alarms, AlarmState, Change
from slots.state import Finding, History, Kind, Level, Limits, Reading, WalStatus
from tests.unit.slots.readings import at, behind, idle, reading, slot
from walferry_base.units import GB, MB

RAISED, CLEARED = AlarmState.RAISED, AlarmState.CLEARED


class Stand:
    """Alarms with their history, and the changes that they have reported."""

    def __init__(self, limits: Limits | None = None, *names: str) -> None:
        self.history = History()
        self.alarms = Alarms(limits or Limits(), names=names)

    def look(self, one: Reading) -> list[tuple[AlarmState, Kind, Level]]:
        return told(self.alarms.observe(one, self.history))

    def up(self) -> list[tuple[str, Kind, Level]]:
        return [(one.slot_name, one.kind, one.level) for one in self.alarms.up]


def told(changes: tuple[Change, ...]) -> list[tuple[AlarmState, Kind, Level]]:
    return [(one.state, one.alarm.kind, one.alarm.level) for one in changes]


def lagging(lag: int, seconds: float) -> Reading:
    one = replace(behind(lag), safe_wal_bytes=None)
    return reading(one, seconds=seconds)


def test_alarm_is_raised_once_and_cleared_once() -> None:
    stand = Stand()

    assert stand.look(lagging(0, 0)) == []
    assert stand.look(lagging(1 * GB, 10)) == [(RAISED, Kind.LAG, Level.WARNING)]
    assert stand.look(lagging(2 * GB, 20)) == []
    assert stand.look(lagging(1 * GB - 1, 30)) == []
    assert stand.look(lagging(500 * MB, 40)) == [(CLEARED, Kind.LAG, Level.WARNING)]
    assert stand.look(lagging(500 * MB, 50)) == []


def test_level_change_is_reported_in_either_direction() -> None:
    stand = Stand()
    stand.look(lagging(1 * GB, 0))

    assert stand.look(lagging(5 * GB, 10)) == [(RAISED, Kind.LAG, Level.CRITICAL)]
    assert stand.look(lagging(2 * GB, 20)) == [(RAISED, Kind.LAG, Level.WARNING)]


def test_alarm_keeps_its_start_time_and_updates_its_figures() -> None:
    stand = Stand()
    stand.look(lagging(1 * GB, 0))
    stand.look(lagging(3 * GB, 60))

    (alarm,) = stand.alarms.up

    assert alarm.since == at(0)
    assert "3 GB" in alarm.text
    assert (alarm.slot_name, alarm.slot_type, alarm.database) == (
        "a",
        "logical",
        "shop",
    )


def test_change_carries_time_and_previous_level() -> None:
    stand = Stand()
    stand.look(lagging(1 * GB, 0))

    (change,) = stand.alarms.observe(lagging(6 * GB, 7), stand.history)

    assert (change.was, change.at) == (Level.WARNING, at(7))


def test_slot_loss_alarm_is_raised_before_other_alarms_clear() -> None:
    stand = Stand()
    stand.look(reading(behind(900 * MB)))

    changes = stand.look(reading(idle(wal_status=WalStatus.LOST), seconds=10))

    assert changes[0] == (RAISED, Kind.LOST, Level.CRITICAL)
    assert (CLEARED, Kind.BUDGET, Level.CRITICAL) in changes
    assert stand.up() == [("a", Kind.LOST, Level.CRITICAL)]


def test_server_alarms_have_no_slot_name() -> None:
    stand = Stand()

    stand.look(reading(slot(), max_slot_wal_keep_bytes=None))

    assert stand.up() == [("", Kind.NO_WAL_LIMIT, Level.WARNING)]


def test_failed_reading_raises_alarm_and_keeps_the_others() -> None:
    stand = Stand(Limits.of({"no_progress": "off"}))
    stand.look(lagging(1 * GB, 0))

    assert stand.alarms.failed("connection refused", at(10)) == ()
    first = stand.alarms.failed("connection refused", at(130), "check the port")
    assert first[0].alarm.remedy == "check the port"
    assert told(first) == [(RAISED, Kind.READING_FAILED, Level.WARNING)]
    assert "connection refused" in first[0].alarm.text
    assert stand.alarms.failed("connection refused", at(140)) == ()
    later = stand.alarms.failed("connection refused", at(311))
    assert told(later) == [(RAISED, Kind.READING_FAILED, Level.CRITICAL)]
    assert stand.up() == [
        ("", Kind.READING_FAILED, Level.CRITICAL),
        ("a", Kind.LAG, Level.WARNING),
    ]

    assert stand.look(lagging(1 * GB, 320)) == [
        (CLEARED, Kind.READING_FAILED, Level.CRITICAL)
    ]
    assert stand.alarms.failed("connection refused", at(400)) == ()


def test_clock_moving_backwards_during_failure_is_tolerated() -> None:
    stand = Stand()
    stand.alarms.failed("away", at(10))

    assert stand.alarms.failed("away", at(5)) == ()


def test_dropped_slot_alarm_lasts_an_hour() -> None:
    stand = Stand()
    stand.look(reading(slot()))

    assert stand.look(reading(seconds=10)) == [(RAISED, Kind.MISSING, Level.WARNING)]
    assert stand.look(reading(seconds=20)) == []
    assert str(slot().confirmed_flush_lsn) in stand.alarms.up[0].text
    assert stand.look(reading(seconds=3611)) == [(CLEARED, Kind.MISSING, Level.WARNING)]
    assert stand.look(reading(slot(), seconds=3620)) == []


def test_temporary_slot_raises_no_alarm_when_dropped() -> None:
    stand = Stand()
    stand.look(reading(slot(temporary=True)))

    assert stand.look(reading(seconds=10)) == []


def test_dropped_slot_that_reappears_is_reported_as_replaced() -> None:
    stand = Stand()
    stand.look(reading(slot()))
    stand.look(reading(seconds=10))

    assert stand.look(reading(slot(), seconds=20)) == [
        (RAISED, Kind.REPLACED, Level.WARNING),
        (CLEARED, Kind.MISSING, Level.WARNING),
    ]
    assert stand.look(reading(slot(), seconds=3700)) == [
        (CLEARED, Kind.REPLACED, Level.WARNING)
    ]


def test_slot_replaced_between_two_polls_is_detected() -> None:
    stand = Stand()
    stand.look(reading(slot(decoded_transactions=9)))
    stand.look(reading(slot(decoded_transactions=9), seconds=100))

    changes = stand.look(reading(slot(decoded_transactions=0), seconds=110))

    assert changes == [(RAISED, Kind.REPLACED, Level.WARNING)]
    assert stand.history.trend(slot()).growth_bytes_s is None


def test_statistics_cleared_by_restart_are_not_a_replacement() -> None:
    stand = Stand()
    stand.look(reading(slot(decoded_transactions=9)))

    after = reading(slot(decoded_transactions=0), seconds=10, started_at=at(5))

    assert stand.look(after) == []


def test_statistics_cleared_by_a_backend_crash_are_not_a_replacement() -> None:
    """The server's start time stays the same, but it ends our session."""
    stand = Stand()
    stand.look(reading(slot(decoded_transactions=9)))
    stand.alarms.failed("server closed the connection", at(10))

    assert stand.look(reading(slot(decoded_transactions=0), seconds=20)) == []


def test_recovery_of_a_relay_is_only_a_warning_and_leaves_no_alarm() -> None:
    alarms, history = Alarms(Limits(), names=("a",), ignored=[Kind.REPLACED]), History()
    streaming = slot(is_walferry=True)
    lost = idle(is_walferry=True, wal_status=WalStatus.LOST)
    seen = set()

    for slots in [streaming], [lost], [], [idle(is_walferry=True)], [streaming]:
        alarms.observe(reading(*slots), history, is_recovering=True)
        seen |= {(one.kind, one.level) for one in alarms.up}
        assert not any("cdc recover" in alarm.remedy for alarm in alarms.up)

    kinds = Kind.LOST, Kind.MISSING
    assert seen == {(kind, Level.WARNING) for kind in kinds}
    assert alarms.up == ()


def test_named_slot_that_need_not_exist_yet_raises_no_alarm() -> None:
    alarms, history = Alarms(Limits(), names=("a",)), History()

    assert alarms.observe(reading(), history, may_lack=True) == ()
    assert alarms.observe(reading(slot("a"), seconds=10), history, may_lack=True) == ()
    gone = alarms.observe(reading(seconds=20), history, may_lack=True)
    assert told(gone) == [(RAISED, Kind.MISSING, Level.CRITICAL)]


def test_missing_requested_slot_raises_a_critical_alarm() -> None:
    stand = Stand(None, "a", "b")

    assert stand.look(reading(slot("a"))) == [(RAISED, Kind.MISSING, Level.CRITICAL)]
    assert stand.up() == [("b", Kind.MISSING, Level.CRITICAL)]
    assert stand.look(reading(slot("a"), seconds=9999)) == []
    assert stand.look(reading(seconds=10000)) == [
        (RAISED, Kind.MISSING, Level.CRITICAL)
    ]
    assert "last seen at" in stand.alarms.up[0].text


def test_only_the_requested_slots_are_watched() -> None:
    stand = Stand(None, "a")

    stand.look(reading(slot("a"), slot("b", wal_status=WalStatus.LOST)))
    stand.look(reading(slot("a"), seconds=10))

    assert stand.up() == []


@given(st.lists(st.integers(min_value=0, max_value=7 * GB), max_size=30))
def test_active_alarms_can_be_rebuilt_from_the_reported_changes(
    lags: list[int],
) -> None:
    """The changes alone are enough to know every active alarm and its level."""
    stand = Stand()
    known: dict[tuple[str, Kind], Level] = {}
    for number, lag in enumerate(lags):
        changes = stand.alarms.observe(lagging(lag, 10.0 * number), stand.history)
        for change in changes:
            key = (change.alarm.slot_name, change.alarm.kind)
            assert known.get(key, Level.OK) is change.was
            if change.state is RAISED:
                assert change.alarm.level is not change.was
                known[key] = change.alarm.level
            else:
                del known[key]
        assert known == {
            (one.slot_name, one.kind): one.level for one in stand.alarms.up
        }


@pytest.mark.parametrize("wobble", [0, 50 * MB, 99 * MB])
def test_value_oscillating_at_threshold_raises_once(wobble: int) -> None:
    stand = Stand()

    changes = [
        change
        for number in range(20)
        for change in stand.look(lagging(1 * GB - (number % 2) * wobble, number))
    ]

    assert changes == [(RAISED, Kind.LAG, Level.WARNING)]


def test_problem_reported_by_the_consumer_is_an_alarm_until_it_stops() -> None:
    stand = Stand(Limits(no_wal_limit=False))
    finding = Finding(
        kind=Kind.CONSUMER, level=Level.CRITICAL, text="has stopped", remedy="decide"
    )
    look = reading(idle(), seconds=0)
    for name in (idle().name, "one that was dropped"):
        raised = stand.alarms.observe(look, stand.history, consumer=[(name, finding)])
        assert (RAISED, Kind.CONSUMER, Level.CRITICAL) in told(raised)
        assert (name, Kind.CONSUMER, Level.CRITICAL) in stand.up()

    assert (CLEARED, Kind.CONSUMER, Level.CRITICAL) in stand.look(look)


def test_remedy_creates_the_slot_before_the_snapshot() -> None:
    """Otherwise the consumer would miss what is committed during the snapshot."""
    named, all_there = Alarms(Limits(), names=("a", "b")), Alarms(Limits())
    named.observe(reading(idle("a", wal_status=WalStatus.LOST)), History())
    all_there.observe(reading(slot("c")), History())
    all_there.observe(reading(seconds=10), History())

    remedies = {
        one.slot_name: one.remedy
        for one in (*named.up, *all_there.up)
        if one.kind in {Kind.LOST, Kind.MISSING}
    }

    assert set(remedies) == {"a", "b", "c"}
    for remedy in remedies.values():
        assert "then take a new snapshot" in remedy


def test_relay_slot_gets_the_relay_remedy() -> None:
    """A slot created by hand would start after the missing events."""
    ours = idle("a", is_walferry=True)
    gone, again = Alarms(Limits()), Alarms(Limits())
    named = Alarms(Limits(), names=("a",), relay_slots=("a",))
    lost = Alarms(Limits())
    lost.observe(reading(replace(ours, wal_status=WalStatus.LOST)), History())
    for alarms in (gone, again):
        alarms.observe(reading(replace(ours, plugin="wal2json")), History())
    gone.observe(reading(seconds=10), History())
    again.observe(reading(ours, seconds=10), History())
    named.observe(reading(), History())

    for alarms in (lost, gone, named):
        assert "`cdc recover`" in alarms.up[0].remedy
        assert "slots" not in alarms.up[0].remedy
    replaced = next(one for one in again.up if one.kind is Kind.REPLACED)
    assert "`cdc recover` recreated it; otherwise `cdc check`" in replaced.remedy
