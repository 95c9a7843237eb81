"""A poll: the events that committed between two snapshots, and their numbers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple, Self

from cdc.position.record import TIMELINE_STEP, PollId, TransactionSample
from cdc.wal.xids import full_at_or_after
from slots.lsn import Lsn

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping


class Visibility(NamedTuple):
    """A ``pg_snapshot``: which top-level transactions had ended at one moment."""

    xmin: int
    xmax: int
    running: tuple[int, ...] = ()

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse Postgres' notation, ``xmin:xmax:xip,xip``."""
        xmin, xmax, running = text.split(":")
        return cls(int(xmin), int(xmax), tuple(int(x) for x in running.split(",") if x))

    def __str__(self) -> str:
        return f"{self.xmin}:{self.xmax}:{','.join(map(str, self.running))}"

    def including(self, xids: Collection[int]) -> Visibility:
        """Return a copy of this snapshot in which the 32-bit ``xids`` are visible."""
        ended = {full_at_or_after(xid, self.xmin) for xid in xids}
        xmax = max([self.xmax, *(xid + 1 for xid in ended)])
        running = sorted({*self.running, *range(self.xmax, xmax)} - ended)
        return Visibility(min(running, default=xmax), xmax, tuple(running))

    def excluding(self, xids: Collection[int]) -> Visibility:
        """Return a copy of this snapshot in which the 64-bit ``xids`` are invisible."""
        running = sorted({*self.running, *xids})
        return Visibility(min([self.xmin, *running]), self.xmax, tuple(running))


BEFORE_ALL: Final = Visibility(1, 1)
"""A snapshot that sees only rows with txid 0, which predate the column.

Those rows are never polled.
"""

REQUEUED_TXID: Final = 1
"""An unused txid, which ``cdc adopt`` gives to the unacknowledged rows of a dump."""

REQUEUED: Final = Visibility(REQUEUED_TXID + 1, REQUEUED_TXID + 1)
"""The ``now`` snapshot of the poll that selects the rows with ``REQUEUED_TXID``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Poll:
    """The batch of outbox rows that committed between two snapshots.

    Each poll is stored as one row of the poll table. Events are numbered consecutively
    across polls, and these numbers take the place of LSNs.

    Attributes:
        first: the number of the poll's first event.
        events: how many rows are visible in snapshot ``now`` but not in ``prev``.
        tables: maps the name of each polled outbox table to its oid.
        max_seq: the highest ``seq`` in this poll or an earlier one.
        timeline: the server's timeline; 0 if the server hides it.
        at_us: when the poll was stored, in microseconds since 1970.
        confirmed: the sink has acknowledged all events below this number. The value is
            0 until an event of this poll is acknowledged.
        is_restored: this row of the poll table came from a dump or through logical
            replication, so its transaction ids may be another cluster's.

    """

    first: int
    events: int
    prev: Visibility
    now: Visibility
    tables: Mapping[str, int]
    max_seq: int
    timeline: int
    at_us: int = 0
    confirmed: int = 0
    is_restored: bool = False

    @property
    def id(self) -> PollId:
        """The identifier by which a stored position refers to this poll."""
        return PollId(self.first, self.at_us)

    @property
    def end(self) -> Lsn:
        """The event number just past this poll's last event.

        Events are numbered consecutively across polls. Three events starting at 10 give
        an end of 13. An empty poll counts as one event.
        """
        return Lsn(self.first + max(self.events, 1))

    @property
    def sample(self) -> TransactionSample:
        """The poll's snapshot and :attr:`end`, in the form that a position stores.

        Once the sink has acknowledged all events up to the end of this poll, every
        transaction that is visible in the snapshot has been published.
        """
        return TransactionSample(
            self.now.xmin, self.now.xmax, self.end, self.at_us // 1000, self.now.running
        )

    @property
    def is_settled(self) -> bool:
        """Whether every row polled so far has a txid below this poll's snapshot xmin.

        Retention deletes only rows below that xmin. If this property is False, some
        polled rows may not be deletable until a later poll raises the xmin. An empty
        poll is enough for that.
        """
        return not self.events or not self.now.running

    def covers(self, name: str, oid: int) -> bool:
        """Return whether a table was polled, even if renamed or recreated since."""
        return name in self.tables or oid in self.tables.values()

    def next_number(self, timeline: int) -> int:
        """Return the number of the next poll's first event.

        On a new Postgres timeline the number jumps ahead, to avoid numbers that the old
        primary may have used.
        """
        if timeline == self.timeline or not self.timeline:
            return int(self.end)
        steps = self.end // TIMELINE_STEP + max(1, timeline - self.timeline)
        return steps * TIMELINE_STEP
