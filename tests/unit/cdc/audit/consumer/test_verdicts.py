"""What a consumer's audit says of one row."""

import pytest

from cdc.audit.consumer.verdicts import Effect, Entry, judge
from cdc.audit.verdicts import Verdict

WINDOW = range(100, 200)


@pytest.mark.parametrize(
    ("time_ms", "effect"),
    [
        (None, Effect.UNKNOWN),
        (99, Effect.UNKNOWN),
        (100, Effect.NOT_RECORDED),
        (199, Effect.NOT_RECORDED),
        (200, Effect.RECENT),
    ],
)
def test_delivered_event_is_missed_only_inside_the_window(time_ms, effect):
    assert judge(None, Verdict.MISSING, time_ms, WINDOW) is effect


@pytest.mark.parametrize(
    ("entry", "if_absent", "effect"),
    [
        (Entry.STORED, Verdict.MISSING, Effect.STORED),
        (Entry.DISCARDED, Verdict.MISSING, Effect.DISCARDED),
        (Entry.MARKER, Verdict.MISSING, Effect.DISCARDED),
        (None, Verdict.PENDING, Effect.UNDELIVERED),
        (None, Verdict.PARKED, Effect.UNDELIVERED),
        (None, Verdict.SKIPPED, Effect.UNDELIVERED),
        (None, Verdict.DISCARDED, Effect.UNDELIVERED),
        (None, Verdict.UNPROVEN, Effect.UNPROVEN),
        (None, Verdict.INHERITED, Effect.INHERITED),
        (None, Verdict.UNMAPPABLE, Effect.UNKNOWN),
    ],
)
def test_explained_absence_is_no_finding_and_shows_once_old(entry, if_absent, effect):
    assert judge(entry, if_absent, 150, WINDOW) is effect
    assert judge(entry, if_absent, 200, WINDOW) is Effect.RECENT


@pytest.mark.parametrize("time_ms", [None, 0, 150, 300])
def test_applied_event_counts_whatever_the_relay_knows(time_ms):
    assert judge(Entry.APPLIED, Verdict.UNPROVEN, time_ms, WINDOW) is Effect.APPLIED
