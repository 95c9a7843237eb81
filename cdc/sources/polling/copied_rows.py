"""Maintains the limits by which retention recognizes rows with a copied ``txid``.

Polling never selects such a row. Its ``xmin`` is much newer than its ``txid``, but so
is that of an updated row. When the statistics report an update, the relay therefore
counts the rows (:mod:`cdc.sources.polling.census`) before it accepts that explanation.
A count reads the index on ``(txid, seq)`` in small steps between polls.
"""

from __future__ import annotations

import math
import time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, Self

from psycopg import errors as pg_errors

from cdc.position import Copies, copies_of
from cdc.position.gaps import NO_END
from cdc.position.record import Census
from cdc.sources.polling.census import Histogram, copied_between, has_shrunk, joined
from cdc.sources.polling.poll import Visibility
from cdc.sources.polling.survey import survey
from cdc.sources.polling.updates import Updates
from slots.errors import SlotError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from cdc.position import Position
    from cdc.position.record import WriteCounters
    from cdc.sources.polling.poll import Poll
    from cdc.sources.polling.state import PollState
    from cdc.sources.polling.statistics import Reading
    from cdc.sources.polling.survey import Part

_FROM_ZERO: Final = Visibility(0, 0)
"""Includes rows whose ``txid`` was reset to 0 after a restore, and copies of them."""

_STEP_ROWS: Final = 5000
_ROWS_PER_READING: Final = 10_000
_QUERY_COST_ROWS: Final = 100
"""A query takes about as long as counting this many rows."""

_MIN_PAUSE_S: Final = 10.0
_PAUSE_FACTOR: Final = 2
"""Unless an update is waiting, a count is followed by this many times its duration."""


@dataclass(slots=True)
class _Count:
    """A census in progress, of the rows that ``poll`` and earlier polls could see."""

    poll: Poll
    reading: Reading
    steps: AsyncIterator[list[Part]]
    polled: int = 0
    rows: Histogram = field(default_factory=Histogram)
    began: float = field(default_factory=time.monotonic)


class CopiedRows:
    """What a polling relay knows about copied rows; it is stored with the position.

    Attributes:
        on_found: called with the number of copies that a census has revealed.

    """

    def __init__(
        self, state: PollState, position: Position, newest: Poll, reading: Reading
    ) -> None:
        self.on_found: Callable[[int], None] = lambda _: None
        # Rows since the newest poll can be judged only if none can have been updated.
        # `cdc adopt`, which raises the epoch, may have done so a moment ago.
        may_be_updated = reading.updates.are_any or position.epoch > 0
        xid = reading.next_xid if may_be_updated else newest.now.xmax
        updates = str(reading.updates)
        first = Copies(position.epoch, xid, NO_END, xid, 0, updates, newest.max_seq)
        self._copies = (copies_of(position) or first)._replace(end=NO_END)
        self._state = state
        self._epoch = position.epoch
        self._newest = newest
        self._census: Census | None = None
        self._count: _Count | None = None
        self._counted_at: WriteCounters | None = None
        self._pause_until = 0.0

    @classmethod
    async def resume(
        cls, state: PollState, position: Position, newest: Poll, reading: Reading
    ) -> Self:
        """Continue from a stored position."""
        self = cls(state, position, newest, reading)
        self._census = await _stored_census(state, position, newest)
        return self

    def note_poll(self, poll: Poll) -> None:
        """Count the rows of a new poll."""
        self._newest = poll
        if census := self._census:
            polled = census.polled + poll.events
            self._census = census._replace(poll=poll.id, polled=polled)
        if self._count:
            self._count.polled += poll.events

    def note_lead(self, lead: int) -> None:
        """Record the largest ``xmin - txid`` among the rows of a poll."""
        if lead > self._copies.savepoint_lead:
            self._copies = self._copies._replace(savepoint_lead=lead)

    def end_pause(self) -> None:
        """Let the next check begin a count, if the outbox has changed."""
        self._pause_until = 0.0

    async def check(self, reading: Reading, rows: float = _ROWS_PER_READING) -> bool:
        """Apply a reading of the statistics, and count up to ``rows`` more rows.

        Returns True if there is a change that should be stored immediately.
        """
        before = self._copies
        self._note_updates(reading)
        if self._count is None and self._is_count_due(reading):
            self._count = _Count(self._newest, reading, self._steps())
        count, were_deleted = self._count, False
        if count is not None and await self._advance(count, rows):
            were_deleted = self._conclude(count)
        return were_deleted or self._copies != before

    def annotate(self, position: Position) -> Position:
        """Return the position with the current limits and census."""
        # The periods of another epoch have lost their meaning along with its limits.
        periods = position.coverage.slot_periods if copies_of(position) else ()
        return position.with_coverage(
            copies=self._copies, slot_periods=periods
        ).with_polling(census=self._census)

    def _note_updates(self, reading: Reading) -> None:
        copies = self._copies
        if reading.updates.have_grown_since(Updates.parse(copies.updates)):
            copies = copies._replace(reported_before=reading.next_xid)
        self._copies = copies._replace(updates=str(reading.updates))

    def _is_count_due(self, reading: Reading) -> bool:
        copies, census = self._copies, self._census
        if census is None or self._counted_at is None:
            return True
        if min(copies.reported_before, reading.xmin) > copies.updated_before:
            return True
        # Deleted rows can hide a copy, so an old census is of little use.
        has_changed = census.polled > 0 or reading.counters != self._counted_at
        return has_changed and time.monotonic() >= self._pause_until

    def _steps(self) -> AsyncIterator[list[Part]]:
        # No update excuses these rows, so they need not be counted.
        obvious = (f"txid = '0' AND seq > {self._copies.old_seq:d}",)
        tables = [one._replace(omitted=obvious) for one in self._state.outbox.tables]
        now = self._newest.now
        return survey(self._state.connection, tables, _FROM_ZERO, now, _STEP_ROWS)

    async def _advance(self, count: _Count, rows: float) -> bool:
        """Count about this many rows; return True if none are left."""
        try:
            async for parts in count.steps:
                for part in parts:
                    count.rows.add(part.txid, part.events)
                rows -= _QUERY_COST_ROWS + sum(part.events for part in parts)
                if rows <= 0:
                    return False
        except SlotError as exc:
            self._count = None
            is_locked = exc.sqlstate == pg_errors.LockNotAvailable.sqlstate
            if not is_locked or rows == math.inf:
                raise
            return False  # a migration is running; begin again at the next reading
        return True

    def _conclude(self, count: _Count) -> bool:
        """Compare a finished count with the last; return whether rows were deleted."""
        before, copies, now = self._census, self._copies, time.monotonic()
        self._census = after = Census(
            epoch=self._epoch,
            tables=_digest(self._state),
            shift=count.rows.shift,
            buckets=tuple(sorted(count.rows.buckets.items())),
            settled=count.poll.now.xmin,
            xmin=count.reading.xmin,
            poll=self._newest.id,
            polled=count.polled,
        )
        rows, found = copied_between(before, after) if before else (0, None)
        self.on_found(rows)
        self._copies = copies._replace(
            found=joined(copies.found, found),
            updated_before=max(
                copies.updated_before, min(copies.reported_before, after.xmin)
            ),
        )
        self._count, self._counted_at = None, count.reading.counters
        self._pause_until = now + max(_MIN_PAUSE_S, _PAUSE_FACTOR * (now - count.began))
        return before is not None and has_shrunk(before, after)


async def _stored_census(
    state: PollState, position: Position, newest: Poll
) -> Census | None:
    """Return the stored census with the polls since, unless it is not comparable."""
    census = position.polling.census
    if not census or (census.epoch, census.tables) != (position.epoch, _digest(state)):
        return None
    poll = await state.polls.at(census.poll.first)
    if poll is None or poll.id != census.poll:
        return None
    events, _ = await state.polls.waiting(int(poll.end))
    return census._replace(poll=newest.id, polled=census.polled + events)


def _digest(state: PollState) -> int:
    return sum(state.outbox.oids.values())
