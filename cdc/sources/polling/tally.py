"""Detects rows that were deleted before a poll saw them. Does no I/O.

Such a row leaves no trace in the table, but the server's statistics count its insert.
Committed inserts in excess of the polled rows are therefore lost events. The result is
a lower bound: whatever the statistics leave uncertain counts as polled.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from cdc.position.record import DeletedRows, Tally

if TYPE_CHECKING:
    from cdc.position.record import WriteCounters

CREDIT_PERIOD_MS: Final = 600_000
"""How long a polled row may be missing from the server's insert count.

Such rows are called credit. A backend normally reports its statistics within a minute,
so credit that is left after one or two periods was for inserts that a reset of the
counters has hidden.
"""


def committed_inserts(before: WriteCounters, after: WriteCounters) -> int:
    """Return a lower bound of the inserts that committed between two readings.

    Only ``committed`` excludes rollbacks, and it includes updates and deletes. All
    attempted updates and deletes are subtracted. Both that and a reset by ANALYZE can
    only lower the result.
    """
    updated, deleted = after.updated - before.updated, after.deleted - before.deleted
    if after.scope != before.scope or min(updated, deleted) < 0:
        return 0
    inserted = after.committed - before.committed - updated - deleted
    return max(0, min(inserted, after.inserted - before.inserted))


def tallied(
    tally: Tally, counters: WriteCounters, *, polled: int, number: int, now_ms: int
) -> tuple[Tally, int]:
    """Compare polled rows with counted inserts; return the tally and newly lost rows.

    Args:
        tally: the previous one.
        counters: read before the latest poll, so that they include no later row.
        polled: how many rows were polled since the previous tally.
        number: the next event number.
        now_ms: the current time.

    """
    old = tally.old_credit - committed_inserts(tally.counters, counters)
    new = tally.credit + polled + min(0, old)
    lost = max(0, min(-new, counters.deleted - tally.counters.deleted))
    tally = tally._replace(counters=counters, number=number)
    if now_ms - tally.period_ms >= CREDIT_PERIOD_MS:
        return tally._replace(credit=0, old_credit=max(0, new), period_ms=now_ms), lost
    return tally._replace(credit=max(0, new), old_credit=max(0, old)), lost


def with_copies(tally: Tally, copies: int) -> Tally:
    """Credit each of the outbox's copied rows once: it is not polled, but not lost."""
    return tally._replace(
        credit=tally.credit + max(0, copies - tally.copies), copies=copies
    )


def with_loss(known: DeletedRows | None, lost: int, now_ms: int) -> DeletedRows | None:
    """Add newly lost rows to the recorded loss."""
    if not lost:
        return known
    rows, since_ms, _ = known or (0, now_ms, now_ms)
    return DeletedRows(rows + lost, since_ms, now_ms)
