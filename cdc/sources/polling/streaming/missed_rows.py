"""Watches for outbox rows that polling cannot see.

Those are rows that were deleted before the next poll, and rows that were inserted with
a copied ``txid``.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Self

from cdc.sources.polling.streaming.statistics import DeletionWatch, StatisticsReader
from cdc.sources.polling.verification.copied_rows import count_copies
from cdc.sources.polling.verification.receipt_upkeep import ROWS_AT_START, ReceiptUpkeep
from slots.errors import SlotError
from slots.postgres.steps import is_timeout

if TYPE_CHECKING:
    from cdc.position import Position
    from cdc.position.record import WriteCounters
    from cdc.sources.polling.queries.poll import Poll
    from cdc.sources.polling.verification.state import PollState


@dataclass(slots=True)
class MissedRows:
    """Keeps track of the rows that polling misses during one session.

    The server's statistics reveal rows that were deleted before a poll saw them. A
    missing receipt reveals a row with a copied ``txid``.
    """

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
        """Compare the statistics with the polled rows; return True if rows were lost.

        The rows of all polls must have been read, so that they have their receipts.
        """
        # Scan for rows with a copied txid only until the first loss is recorded. An
        # application that keeps deleting rows would otherwise cause a scan each time.
        if not self.deleted.rows and self.deleted.suspects_loss(reading, newest):
            await self._account_for_copies(newest)
        return self.deleted.compare(reading, newest)

    async def maintain(self, reading: WriteCounters) -> bool:
        """Sweep and backfill some receipts; return True to have the position stored.

        That is needed when the backfill has finished, and after outbox rows were
        updated. Retention deletes an updated row only once the stored horizon has
        passed the updating transaction.
        """
        before, self._updated = self._updated, reading.updated
        await self.receipts.sweep(reading)
        return await self.receipts.backfill() or self._updated > before

    def annotate(self, position: Position) -> Position:
        """Return the position with the state of loss detection and of the receipts."""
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
