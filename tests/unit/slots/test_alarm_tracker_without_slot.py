from datetime import UTC, datetime

from slots.alarm_tracker import Alarms, AlarmState
from slots.state import Finding, Kind, Level, Limits


def test_reported_finding_is_raised_once_and_cleared():
    alarms, now = Alarms(Limits()), datetime(2026, 1, 1, tzinfo=UTC)
    behind = [Finding(Kind.BACKLOG, Level.WARNING, "behind", "cdc status")]

    states = [
        [change.state for change in alarms.report("a", found, now)]
        for found in (behind, behind, [])
    ]

    assert states == [[AlarmState.RAISED], [], [AlarmState.CLEARED]]
