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
from slots.postgres.short_transactions import is_timeout

if TYPE_CHECKING:
    from cdc.position import Position
    from cdc.position.record import WriteCounters
    from cdc.sources.polling.queries.poll import Poll
    from cdc.sources.polling.verification.state import PollState


@dataclass(slots=True)
class MissedRows:
    """Keeps track of the rows that polling misses during one session.

    Polling can miss a row in two ways. First, the row may be deleted before a poll sees
    it. The server's statistics reveal such deletions.

    Second, the row may be inserted with an earlier transaction's ``txid``. The relay
    stores a hash of each row that it reads, so a missing hash reveals such a row.
    """

    statistics: StatisticsReader
    deleted: DeletionWatch
    receipts: ReceiptUpkeep
    _state: PollState
    _start: Position
    _updated: int

    @classmethod
    async def resume(cls, state: PollState, position: Position, newest: Poll) -> Self:
        """Create the tracker of missed rows from the state saved in ``position``."""
        statistics = StatisticsReader(state)
        reading = await statistics.read()
        deleted = await DeletionWatch.resume(state, position, newest, reading)
        receipts = ReceiptUpkeep(state, position, newest)
        await receipts.backfill(ROWS_AT_START)
        return cls(statistics, deleted, receipts, state, position, reading.updated)

    async def compare(self, reading: WriteCounters, newest: Poll) -> bool:
        """Return True if Postgres's counters show rows deleted before they were polled.

        Call this only after the rows of all polls have been read. The relay stores a
        hash of each row that it reads. A row that still waits to be read has no hash
        yet, and would be mistaken for a row that polling has missed.
        """
        # Scan for rows with a copied txid only until the first loss is recorded. An
        # application that keeps deleting rows would otherwise cause a scan each time.
        if not self.deleted.rows and self.deleted.suspects_loss(reading, newest):
            await self._account_for_copies(newest)
        return self.deleted.compare(reading, newest)

    async def maintain(self, reading: WriteCounters) -> bool:
        """Update the receipts, and return whether the position should be stored.

        A receipt is a stored hash which proves that the relay has read a row. Each call
        deletes some obsolete receipts and writes some missing receipts.

        The result is True when the last missing receipt has been written. It is also
        True after outbox rows were updated, because retention cannot delete an updated
        row until the stored position has passed the updating transaction.
        """
        before, self._updated = self._updated, reading.updated
        await self.receipts.sweep(reading)
        return await self.receipts.backfill() or self._updated > before

    def annotate(self, position: Position) -> Position:
        """Return ``position`` with this tracker's state added, for the next start."""
        return self.receipts.annotate(self.deleted.annotate(position))

    async def _account_for_copies(self, newest: Poll) -> None:
        """Keep rows inserted with an earlier transaction's ``txid`` from seeming lost.

        Postgres counts their inserts but no poll selects them, so they look like rows
        that were deleted unread. Does nothing if the scan for them times out.
        """
        try:
            copies = await count_copies(self._state, self._start, newest.now)
        except SlotError as exc:
            if not is_timeout(exc):
                raise
            return
        self.deleted.note_copies(copies)
