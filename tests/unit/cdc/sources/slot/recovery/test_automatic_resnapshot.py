"""Only a lost slot triggers an automatic resnapshot, and not in a loop."""

import time
from dataclasses import replace

import pytest

from cdc.errors import FirstStart, OperatorNeeded
from cdc.position import MismatchCause, Position, SlotGone, SourceMismatch, Unfinished
from cdc.position.record.recovery import FIRST
from cdc.settings.models import Settings
from cdc.sources.slot.recovery.automatic_resnapshot import automatic_request
from tests.unit.cdc.position.positions import changed, position

RESNAPSHOT = Settings(on_slot_loss="resnapshot")
LOST = position()
BEGUN = Unfinished(run_id="r", bounds={}, began_at_ms=1)


def lost(reason: str = "wal_removed", **changes: object) -> SlotGone:
    changes.setdefault("recovered_at_ms", time.time_ns() // 1_000_000)
    known = changed(LOST, **changes)  # type: ignore[arg-type]
    return SlotGone(
        "lost", cause=MismatchCause.INVALIDATED, reason=reason, position=known
    )


def mismatch(known: Position, cause: MismatchCause, message: str) -> SourceMismatch:
    return SourceMismatch(message, cause=cause, position=known)


def test_lost_slot_is_recovered_once_an_hour_per_cause() -> None:
    request = automatic_request(RESNAPSHOT, lost())
    assert request is not None
    assert request.is_automatic
    assert not request.may_drop  # never drop an existing slot that is not lost
    answered = (request.answers,)
    assert automatic_request(RESNAPSHOT, lost(recovered=answered)) is None
    assert automatic_request(RESNAPSHOT, lost("", recovered=answered)) is None
    assert automatic_request(RESNAPSHOT, lost("idle_timeout", recovered=answered))
    for minutes, is_loop in (59, True), (61, False):
        at_ms = int(time.time() - minutes * 60) * 1000
        again = lost(recovered=answered, recovered_at_ms=at_ms)
        assert (automatic_request(RESNAPSHOT, again) is None) == is_loop


def test_interrupted_resnapshot_resumes_without_counting_again() -> None:
    answered = ("dropped:", "invalidated:wal_removed")
    known = LOST.with_recovery(unfinished=BEGUN, recovered=answered)
    request = automatic_request(
        RESNAPSHOT, mismatch(known, MismatchCause.UNFINISHED, "cut")
    )
    assert request is not None
    assert request.answers == "invalidated:wal_removed"


def test_interrupted_first_snapshot_resumes_if_configured() -> None:
    begun = replace(BEGUN, bounds={FIRST: ""})
    cut = mismatch(
        LOST.with_recovery(unfinished=begun), MismatchCause.UNFINISHED, "cut"
    )
    assert automatic_request(Settings(), cut) is None
    request = automatic_request(Settings(snapshot="outbox"), cut)
    assert request is not None
    assert request.answers == ""
    first = automatic_request(Settings(snapshot="outbox"), FirstStart())
    assert first is not None
    assert first.bounds == {FIRST: ""}


@pytest.mark.parametrize(
    "exc",
    [
        mismatch(LOST, MismatchCause.MOVED, "read by another program"),
        mismatch(LOST, MismatchCause.PUBLICATION, "changed"),
        mismatch(LOST, MismatchCause.CLUSTER, "another one"),
        lost(doubt="another history"),
        OperatorNeeded("a question"),
    ],
)
def test_slot_that_is_not_lost_needs_an_operator(exc: Exception) -> None:
    """It may be in use, so it is never dropped without confirmation."""
    assert automatic_request(RESNAPSHOT, exc) is None


def test_nothing_is_automatic_by_default() -> None:
    found: SourceMismatch = lost()
    assert automatic_request(Settings(), found) is None
