"""Tracks the batches in flight, and the position that their acknowledgements allow.

A batch frees its share of the window as soon as it is acknowledged, in any order. The
position is the end of the contiguous acknowledged prefix. It never goes back, and
follows the server's keepalives only while nothing is in flight.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from slots.lsn import ZERO, Lsn

if TYPE_CHECKING:
    from cdc.position.record import LastTransaction


@dataclass(slots=True, eq=False, kw_only=True)
class SentBatch:
    """A batch in the window.

    Attributes:
        events: how many it has.
        size_bytes: its share of the window.
        sent_at: when the sink was given it, in seconds of a steady clock.
        committed_at_s: when its first transaction committed, Unix time.
        transactions: how many end in it.
        refused: events among them that are not given to the sink.
        last: the last transaction that ends in it; None when none does.
        number: which one it is, from 1; set by the window, as what follows.
        before: the unacknowledged batch sent before it.
        after: the unacknowledged batch sent after it.

    """

    events: int
    size_bytes: int
    sent_at: float
    committed_at_s: float = 0.0
    transactions: int = 0
    refused: int = 0
    last: LastTransaction | None = None
    number: int = 0
    before: SentBatch | None = None
    after: SentBatch | None = None


class Window:
    """Tells how much is in flight, and which position may be confirmed.

    Args:
        limit_bytes: with so much in flight it is full.
        start: the position the stream starts at, confirmed already.

    Attributes:
        events: how many are in flight.
        size_bytes: what they weigh.
        position: everything before it is acknowledged.
        last: the last transaction with events before it; None before the first.
        oldest: the batch that the position waits for; None while nothing is in flight.
        full_since: of the clock of ``sent_at``; None while there is room.

    """

    def __init__(self, limit_bytes: int, start: Lsn = ZERO) -> None:
        self._limit_bytes = limit_bytes
        self._offered = start
        self._newest: SentBatch | None = None
        self._newest_end = start
        self._sent = 0
        self._newest_acknowledged = 0
        self.events = 0
        self.size_bytes = 0
        self.position = start
        self.last: LastTransaction | None = None
        self.oldest: SentBatch | None = None
        self.full_since: float | None = None

    @property
    def is_full(self) -> bool:
        """Whether nothing more may be sent."""
        return self.size_bytes >= self._limit_bytes

    @property
    def unanswered(self) -> int:
        """How many batches were sent after the newest acknowledged one.

        The others in flight wait for something else, such as a missing topic.
        """
        return self._sent - self._newest_acknowledged

    def add(self, batch: SentBatch) -> None:
        """Take note of a batch, in commit order, before the sink has it.

        Raises ValueError for a transaction that does not end behind all before it.
        """
        if batch.last is not None:
            before = max(self._newest_end, self.position)
            if batch.last.end_lsn <= before:
                raise ValueError(f"{batch.last.end_lsn} is not above {before}")
            self._newest_end = batch.last.end_lsn
        self._sent += 1
        batch.number = self._sent
        batch.before = self._newest
        if batch.before is None:
            self.oldest = batch
        else:
            batch.before.after = batch
        self._newest = batch
        self.events += batch.events
        self.size_bytes += batch.size_bytes
        if self.full_since is None and self.is_full:
            self.full_since = batch.sent_at

    def acknowledge(self, batch: SentBatch) -> None:
        """Take note that every event of a batch is durable."""
        before, after = batch.before, batch.after
        if before is None:
            self.oldest = after
            if batch.last is not None:
                self.last = batch.last
                self.position = batch.last.end_lsn
        else:
            before.after = after
            # Once the one before it is acknowledged, so is everything up to here. So
            # nothing has to be kept of batches behind one that waits for days.
            before.last = batch.last or before.last
        if after is None:
            self._newest = before
        else:
            after.before = before
        self._release(batch)
        self._take_offer()

    def _release(self, batch: SentBatch) -> None:
        self._newest_acknowledged = max(self._newest_acknowledged, batch.number)
        self.events -= batch.events
        self.size_bytes -= batch.size_bytes
        if not self.is_full:
            self.full_since = None

    def shrink(self, batch: SentBatch, events: int, size_bytes: int) -> SentBatch:
        """Keep only what a batch still waits for; return the part that is durable.

        The position waits for the rest as before.
        """
        done = SentBatch(
            events=batch.events - batch.refused - events,
            size_bytes=max(0, batch.size_bytes - size_bytes),
            sent_at=batch.sent_at,
            committed_at_s=batch.committed_at_s,
            number=batch.number,
        )
        batch.events -= done.events
        batch.size_bytes -= done.size_bytes
        self._release(done)
        return done

    def offer(self, position: Lsn) -> None:
        """Take a position before which no event of ours is still to come.

        That is a keepalive's ``wal_end`` outside of a transaction, or the end of a
        transaction without events. It counts once nothing is in flight.
        """
        self._offered = max(self._offered, position)
        self._take_offer()

    def _take_offer(self) -> None:
        if self.oldest is None:
            self.position = max(self.position, self._offered)
