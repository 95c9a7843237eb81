"""Updates the stored position's record of events that may have been lost.

A loss is stored until an operator accepts it, or a resnapshot proves that nothing was
lost. Code that replaces a position with a fresh one must call :func:`inherit_losses`.
"""

from __future__ import annotations

from dataclasses import replace
from operator import itemgetter
from typing import TYPE_CHECKING, Final

from cdc.position.record import LostTopic
from cdc.wal import xids

if TYPE_CHECKING:
    from collections.abc import Mapping

    from cdc.position.record import KnownLosses, Position

MAX_LOST_TOPICS: Final = 100
"""Only the newest ones are listed, which keeps the position small."""


def lost_topics(
    known: KnownLosses, noticed: Mapping[str, int]
) -> tuple[LostTopic, ...]:
    """Return the topics that have lost published events, sorted by name.

    This merges the stored ones with ``noticed``, which maps a topic to the time at
    which the sink found it deleted, recreated or truncated.
    """
    by_time = sorted({**dict(known.lost_topics), **noticed}.items(), key=itemgetter(1))
    return tuple(sorted(LostTopic(*pair) for pair in by_time[-MAX_LOST_TOPICS:]))


def with_lost_topics(position: Position, noticed: Mapping[str, int]) -> Position:
    """Return the position with the topics that its sink has found to be lost."""
    return position.with_losses(lost_topics=lost_topics(position.losses, noticed))


def may_have_pruned_last_row(
    position: Position, *, keep_s: float | None, now_s: float
) -> bool:
    """Return whether retention may have deleted the last published event's row.

    Retention deletes a row only after the row's transaction and all older transactions
    are acknowledged. The row must also be at least ``keep_s`` seconds old.

    If ``keep_s`` is None, the relay itself deletes nothing. A cron job may still run
    ``cdc prune --keep``, so a row of any age may be gone.
    """
    last, horizon = position.last_transaction, position.coverage.horizon
    if last is None or (horizon is not None and not xids.precedes(last.xid, horizon)):
        return False
    return keep_s is None or now_s - last.committed_at_us / 1_000_000 >= keep_s


def inherit_losses(
    new: Position, old: Position, *, is_same_history: bool = False
) -> Position:
    """Return ``new`` with the information on lost events copied from ``old``.

    The summary of parked events is carried over too, because the relay needs it to
    notice that the parking store was lost.
    """
    outage = old.losses.outage
    if outage is not None and not is_same_history:
        outage = outage._replace(since_lsn=None)
    if outage is not None and new.polling.poll is None:
        # `cdc adopt --accept-gap` accepts the outage by this LSN. One from another
        # cluster could lie ahead of the slot, where that command skips events.
        outage = outage._replace(until_lsn=min(outage.until_lsn, new.end_lsn))
    return replace(new, losses=replace(old.losses, outage=outage), parking=old.parking)
