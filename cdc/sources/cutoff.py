"""Ends a replication stream at an LSN, and finds the snapshot to poll from. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

from cdc.position import Position, ResumeFilter
from cdc.sources.polling.poll import Visibility
from slots.lsn import ZERO, Lsn

if TYPE_CHECKING:
    from cdc.position.record import Overlap
    from cdc.wal.changes import Begin


class CutoffFilter(ResumeFilter):
    """Passes the transactions that commit before an LSN, and no later one.

    A snapshot and the LSN read after it do not cover the same transactions, so those
    that commit in between are added to the snapshot. Filtering never ends (``is_open``
    stays False): the slot therefore only advances to published transactions, and an
    interrupted switch loses nothing.

    Attributes:
        is_reached: every transaction before the cutoff has been read.
        last_commit: the commit LSN of the last transaction with events; 0 if there was
            none.

    """

    def __init__(
        self, position: Position, cut: Overlap, *, start: Lsn, has_new_tables: bool
    ) -> None:
        self._cut = cut
        self._unseen: set[int] = set()
        self._commit_lsn = self.last_commit = ZERO
        self.is_reached = False
        super().__init__(
            position,
            start=start,
            end_lsn=position.end_lsn,
            has_new_tables=has_new_tables,
        )

    @property
    def published(self) -> Visibility:
        """The snapshot that shows exactly the transactions before the cutoff."""
        return Visibility.parse(self._cut.snapshot).including(self._unseen)

    def begin(self, transaction: Begin) -> None:
        """Note on which side of the cutoff a transaction commits."""
        super().begin(transaction)
        self._commit_lsn = transaction.commit_lsn
        if not self.is_reached and not self._cut.shows(transaction.xid):
            self._unseen.add(transaction.xid)

    def is_already_published(self) -> bool:
        """Return whether to omit a row: a duplicate, or one that polling will read."""
        if self.is_reached or super().is_already_published():
            return True
        self.last_commit = self._commit_lsn
        return False

    def _open(self, lsn: Lsn) -> None:
        self.is_reached |= lsn >= self._cut.until
