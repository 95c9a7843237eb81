"""Watches for the rows that no poll selects: deleted ones and copied ones."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Self

from cdc.sources.polling.copied_rows import count_copies
from cdc.sources.polling.receipt_upkeep import ROWS_AT_START, ReceiptUpkeep
from cdc.sources.polling.statistics import DeletionWatch, StatisticsReader
from slots.errors import SlotError
from slots.postgres.steps import is_timeout

if TYPE_CHECKING:
    from cdc.position import Position
    from cdc.position.record import WriteCounters
    from cdc.sources.polling.poll import Poll
    from cdc.sources.polling.state import PollState


@dataclass(slots=True)
class MissedRows:
    """Statistics reveal deleted rows, and receipts reveal copied ones."""

    statistics: StatisticsReader
    deleted: DeletionWatch
    receipts: ReceiptUpkeep
    _state: PollState
    _start: Position
    _updated: int

    @classmethod
    async def resume(cls, state: PollState, position: Position, newest: Poll) -> Self:
        """Continue from a stored position."""
        statistics = StatisticsReader(state)
        reading = await statistics.read()
        deleted = await DeletionWatch.resume(state, position, newest, reading)
        receipts = ReceiptUpkeep(state, position, newest)
        await receipts.backfill(ROWS_AT_START)
        return cls(statistics, deleted, receipts, state, position, reading.updated)

    async def compare(self, reading: WriteCounters, newest: Poll) -> bool:
        """Look for deleted rows; return True if there is a finding to store.

        The rows of all polls must have been read, so that they have their receipts.
        """
        # The scan is not repeated for every further loss of a deleting application.
        if not self.deleted.rows and self.deleted.suspects_loss(reading, newest):
            await self._account_for_copies(newest)
        return self.deleted.compare(reading, newest)

    async def maintain(self, reading: WriteCounters) -> bool:
        """Do some work on the receipts; return True if the position should be stored.

        That includes an update of the outbox, since the horizon has to pass it before
        retention deletes its rows.
        """
        before, self._updated = self._updated, reading.updated
        await self.receipts.sweep(reading)
        return await self.receipts.backfill() or self._updated > before

    def annotate(self, position: Position) -> Position:
        """Return the position with the current findings."""
        return self.receipts.annotate(self.deleted.annotate(position))

    async def _account_for_copies(self, newest: Poll) -> None:
        """Do not count rows with a copied ``txid`` as lost: no poll selects them."""
        try:
            copies = await count_copies(self._state, self._start, newest.now)
        except SlotError as exc:
            if not is_timeout(exc):
                raise
            return
        self.deleted.note_copies(copies)
