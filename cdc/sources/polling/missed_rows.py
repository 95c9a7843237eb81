"""Watches for the rows that no poll selects: deleted ones and copied ones."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final, NamedTuple, Self

from cdc.position import copies_of
from cdc.position.record import SlotPeriod
from cdc.sources.polling.copied_rows import CopiedRows
from cdc.sources.polling.statistics import DeletionWatch, StatisticsReader

if TYPE_CHECKING:
    from cdc.position import Position
    from cdc.sources.polling.poll import Poll
    from cdc.sources.polling.state import PollState
    from cdc.sources.polling.statistics import Reading

_SMALL_OUTBOX_ROWS: Final = 50_000
"""So many rows are counted at once, rather than between polls."""


class MissedRows(NamedTuple):
    """Both watches, and the statistics that they share."""

    statistics: StatisticsReader
    deleted: DeletionWatch
    copied: CopiedRows

    @classmethod
    async def resume(
        cls,
        state: PollState,
        position: Position,
        newest: Poll,
        rows: float = _SMALL_OUTBOX_ROWS,
    ) -> Self:
        """Continue from a stored position, and count up to ``rows`` outbox rows."""
        statistics = StatisticsReader(state)
        reading = await statistics.read()
        deleted = await DeletionWatch.resume(state, position, newest, reading)
        copied = await CopiedRows.resume(state, position, newest, reading)
        copied.on_found = deleted.note_copies
        await copied.check(reading, rows)
        return cls(statistics, deleted, copied)

    def note_poll(self, poll: Poll) -> None:
        """Count the rows of a new poll."""
        self.deleted.note_poll(poll)
        self.copied.note_poll(poll)

    async def compare(self, reading: Reading, newest: Poll) -> bool:
        """Look for deleted rows; return True if there is a finding to store."""
        if not self.deleted.suspects_loss(reading, newest):
            return self.deleted.compare(reading, newest)
        # Copied rows are inserts that no poll selects, too.
        self.copied.end_pause()
        is_changed = await self.copied.check(reading, _SMALL_OUTBOX_ROWS)
        return self.deleted.compare(reading, newest) or is_changed

    def annotate(self, position: Position) -> Position:
        """Return the position with the current findings."""
        return self.copied.annotate(self.deleted.annotate(position))


async def recounted(state: PollState, position: Position, newest: Poll) -> Position:
    """Return the position after a complete census, however long that takes."""
    missed = await MissedRows.resume(state, position, newest, math.inf)
    return missed.annotate(position)


async def watching_for_copies(
    state: PollState, position: Position, first: Poll
) -> Position:
    """Return the position with which polling begins, or resumes after a slot.

    Rows that are copied in before the relay next starts are then recognized, too.
    """
    periods: tuple[SlotPeriod, ...] = ()
    if known := copies_of(position):
        periods = (
            *position.coverage.slot_periods,
            SlotPeriod(known.end, first.now.xmin),
        )
        periods = tuple(one for one in periods if max(one.first, known.since) < one.end)
    missed = await MissedRows.resume(state, position, first)
    return missed.copied.annotate(position).with_coverage(slot_periods=periods)
