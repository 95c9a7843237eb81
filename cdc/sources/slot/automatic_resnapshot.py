"""When a resnapshot is made without being asked for; what a resnapshot reports."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from cdc.errors import FirstStart
from cdc.position import MismatchCause, SlotGone, SourceMismatch
from cdc.sources.slot.resnapshot import ResnapshotRequest
from cdc.sources.slot.resnapshot_plan import FIRST
from slots.text import counted

if TYPE_CHECKING:
    from cdc.position import Position
    from cdc.recovery.progress import Progress
    from cdc.settings import Settings
    from cdc.sources.slot.resnapshot import Report

_WITHHELD: Final = {
    "parked": "parked: cdc parked list",
    "skipped": "skipped: cdc parked list --skipped",
    "discarded": "discarded, and so omitted",
    "pending": "left to the relay, which has not streamed that far yet",
    "absent": "not in the outbox, possibly pruned; see the log",
    "rejected": "rejected, or blocked by an earlier event; see the log",
}


def automatic_request(settings: Settings, exc: Exception) -> ResnapshotRequest | None:
    """Return the resnapshot that answers what ended a session, if the settings do.

    Only a lost slot is answered, and each cause once: a slot that is lost again for the
    same reason needs somebody to raise a limit, not another round. An operator's own
    command starts the count again. A slot that was moved, or is read by somebody else,
    is not lost; on another history nothing is done automatically.
    """
    if isinstance(exc, FirstStart):
        return ResnapshotRequest(bounds={FIRST: ""}, is_automatic=True)
    if not isinstance(exc, SourceMismatch):
        return None
    if exc.cause is MismatchCause.UNFINISHED:
        return _rest_of(settings, exc.position)
    if not isinstance(exc, SlotGone) or not exc.is_same_history:
        return None
    answers = f"{exc.cause}:{exc.reason}"
    # Without a reason, which older servers do not give, it may be any of those.
    is_answered = any(
        one.startswith(answers) for one in exc.position.recovery.recovered
    )
    if settings.on_slot_loss != "resnapshot" or is_answered:
        return None
    return ResnapshotRequest(bounds={}, is_automatic=True, answers=answers)


def _rest_of(settings: Settings, position: Position) -> ResnapshotRequest | None:
    """Return what goes on with a resnapshot that was cut off."""
    begun = position.recovery.unfinished
    is_first = begun is not None and FIRST in begun.bounds
    if settings.on_slot_loss != "resnapshot" and not (
        is_first and settings.snapshot == "outbox"
    ):
        return None
    # What it answers has been counted when it began.
    answers = "".join(position.recovery.recovered[-1:])
    return ResnapshotRequest(bounds={}, is_automatic=True, answers=answers)


def report_lines(report: Report) -> list[str]:
    """Return what was done, and what could not be."""
    progress, plan = report.progress, report.plan
    rate = progress.rows / max(report.seconds, 1e-9)
    published = "would be published" if report.begins_at is None else "published"
    scanned = counted(progress.rows, "row")
    size = f"{progress.size_bytes} bytes, {rate:.0f} rows/s"
    lines = [
        f"{scanned} scanned, {progress.present} already in the sink",
        f"{progress.published} {published} ({size})",
        *withheld_lines(progress),
    ]
    if report.begins_at is None:
        return lines
    lines.append(f"slot {plan.position.identity.slot} starts at {report.begins_at}")
    if report.outage is not None:
        lines += [f"not proven complete: {report.outage.text}", report.outage.remedy]
    return lines


def withheld_lines(progress: Progress) -> list[str]:
    """Say which rows were not published, and how far the order of the others holds."""
    lines = [
        f"{counted(rows, 'row is', 'rows are')} {_WITHHELD[why]}"
        for why, rows in progress.withheld.items()
    ]
    if progress.disorder and progress.published > 1:
        lines.append(f"the order is approximate: {progress.disorder}")
    return lines
