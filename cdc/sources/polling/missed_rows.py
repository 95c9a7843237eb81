"""Watches for the rows that no poll selects: deleted ones and copied ones."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Self

from cdc.sources.polling.copied_rows import CopiedRows
from cdc.sources.polling.statistics import DeletionWatch, StatisticsReader

if TYPE_CHECKING:
    from cdc.position import Position
    from cdc.sources.polling.poll import Poll
    from cdc.sources.polling.state import PollState


class MissedRows(NamedTuple):
    """Both watches, and the statistics that they share."""

    statistics: StatisticsReader
    deleted: DeletionWatch
    copied: CopiedRows

    @classmethod
    async def resume(cls, state: PollState, position: Position, newest: Poll) -> Self:
        """Continue from a stored position."""
        statistics = StatisticsReader(state)
        reading = await statistics.read()
        return cls(
            statistics,
            await DeletionWatch.resume(state, position, newest, reading),
            await CopiedRows.resume(state, position, newest, reading),
        )

    def note_poll(self, poll: Poll) -> None:
        """Count the rows of a new poll."""
        self.deleted.note_poll(poll)
        self.copied.note_poll(poll)

    def annotate(self, position: Position) -> Position:
        """Return the position with the current findings."""
        return self.copied.annotate(self.deleted.annotate(position))
