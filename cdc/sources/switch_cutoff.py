"""Ends a replication stream at an LSN, the cutoff, for ``cdc switch polling``.

It also works out the Postgres snapshot from which polling continues. This module does
no I/O.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from cdc.position.resume import UntilFilter
from cdc.sources.polling.queries.poll import Visibility

if TYPE_CHECKING:
    from cdc.position import Position
    from cdc.position.record import Overlap
    from cdc.wal.changes import Begin
    from slots.lsn import Lsn


class CutoffFilter(UntilFilter):
    """Ends a slot's stream at a cutoff LSN, and tracks where polling must take over.

    ``cut`` holds a Postgres snapshot, and the cutoff LSN that was read just after it. A
    transaction that commits between those two moments is streamed, although the
    snapshot does not show it. It is added to the snapshot, so that polling does not
    publish it again.
    """

    def __init__(
        self, position: Position, cut: Overlap, *, start: Lsn, has_new_tables: bool
    ) -> None:
        self._cut = cut
        self._unseen: set[int] = set()
        super().__init__(
            position, cut.until, start=start, has_new_tables=has_new_tables
        )

    @property
    def published(self) -> Visibility:
        """A Postgres snapshot of exactly the transactions committed before the cutoff.

        The stream publishes those transactions, so polling continues from this
        snapshot.
        """
        return Visibility.parse(self._cut.snapshot).including(self._unseen)

    def begin(self, transaction: Begin) -> None:
        """Note a streamed transaction, so that polling does not publish it again.

        Polling will continue from a snapshot that was taken just before the cutoff LSN
        was read. A transaction that committed between those two moments is streamed,
        but is missing from the snapshot. Only such transactions are noted.
        """
        super().begin(transaction)
        if not self.is_reached and not self._cut.shows(transaction.xid):
            self._unseen.add(transaction.xid)
