"""Watches for the rows that no poll selects: deleted ones and copied ones."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Self

from cdc.sources.polling.copied_rows import count_copies
from cdc.sources.polling.receipt_upkeep import ROWS_AT_START, ReceiptUpkeep
from cdc.sources.polling.statistics import DeletionWatch, StatisticsReader
from slots.errors import SlotError
from slots.postgres.steps import is_timeout

if TYPE_CHECKING:
    from cdc.position import Position
    from cdc.sources.polling.poll import Poll, Visibility
    from cdc.sources.polling.state import PollState
    from cdc.sources.polling.statistics import Reading

_LAG_READINGS: Final = 60
"""A session reports its inserts to the statistics within this many readings."""


@dataclass(slots=True)
class MissedRows:
    """Statistics reveal deleted rows, and receipts reveal copied ones."""

    statistics: StatisticsReader
    deleted: DeletionWatch
    receipts: ReceiptUpkeep
    _state: PollState
    _start: Position
    _updated: int
    _recent_xids: deque[int]
    """Copies by transactions before the first of these are already accounted for."""

    @classmethod
    async def resume(cls, state: PollState, position: Position, newest: Poll) -> Self:
        """Continue from a stored position."""
        statistics = StatisticsReader(state)
        reading = await statistics.read()
        deleted = await DeletionWatch.resume(state, position, newest, reading)
        receipts = ReceiptUpkeep(state, position, newest)
        await receipts.backfill(ROWS_AT_START)
        updated = reading.counters.updated
        xids = deque([position.coverage.horizon or newest.prev.xmin], _LAG_READINGS)
        return cls(statistics, deleted, receipts, state, position, updated, xids)

    async def compare(self, reading: Reading, newest: Poll) -> bool:
        """Look for deleted rows; return True if there is a finding to store.

        The rows of all polls must have been read, so that they have their receipts.
        """
        # The scan is not repeated for every further loss of a deleting application.
        if not self.deleted.rows and self.deleted.suspects_loss(reading, newest):
            await self._account_for_copies(reading, newest.now)
        self._recent_xids.append(max(reading.xmin, self._recent_xids[-1]))
        return self.deleted.compare(reading, newest)

    async def maintain(self, reading: Reading) -> bool:
        """Do some work on the receipts; return True if the position should be stored.

        That includes an update of the outbox, since the horizon has to pass it before
        retention deletes its rows.
        """
        before, self._updated = self._updated, reading.counters.updated
        await self.receipts.sweep(reading.counters)
        return await self.receipts.backfill() or self._updated > before

    def annotate(self, position: Position) -> Position:
        """Return the position with the current findings."""
        return self.receipts.annotate(self.deleted.annotate(position))

    async def _account_for_copies(self, reading: Reading, read: Visibility) -> None:
        """Keep copies from counting as lost, although no poll selects them either."""
        xids = range(self._recent_xids[0], reading.next_xid)
        try:
            copies = await count_copies(self._state, self._start, read, xids)
        except SlotError as exc:
            if not is_timeout(exc):
                raise
            return
        self.deleted.note_copies(copies)
        self._recent_xids = deque([xids.stop], _LAG_READINGS)
