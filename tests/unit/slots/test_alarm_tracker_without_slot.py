from datetime import UTC, datetime

from slots.alarm_tracker import Alarms, AlarmState
from slots.state import Finding, Kind, Level, Limits


def test_finding_without_a_slot_raises_its_alarm_once_and_then_clears_it():
    alarms, now = Alarms(Limits()), datetime(2026, 1, 1, tzinfo=UTC)
    behind = [Finding(Kind.BACKLOG, Level.WARNING, "behind", "cdc status")]

    states = [
        [change.state for change in alarms.report("a", found, now)]
        for found in (behind, behind, [])
    ]

    assert states == [[AlarmState.RAISED], [], [AlarmState.CLEARED]]
