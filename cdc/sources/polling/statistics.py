"""Reads the server's statistics for the outbox, to detect what polling cannot see.

They reveal rows that were deleted before they were polled (see
:mod:`cdc.sources.polling.tally`). They also show whether the outbox was updated. If it
was not, a row whose ``xmin`` is much newer than its ``txid`` must have been copied in.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final, NamedTuple, Self

from psycopg import sql

from cdc.position import Copies, copies_of
from cdc.position.gaps import NO_END
from cdc.position.record import TIMELINE_STEP, SlotPeriod, Tally, WriteCounters
from cdc.sources.polling.tally import tallied, with_loss
from cdc.sources.polling.updates import Updates

if TYPE_CHECKING:
    from cdc.position import DeletedRows, Position
    from cdc.sources.polling.poll import Poll
    from cdc.sources.polling.state import PollState

_INTERVAL_S: Final = 1.0
_PAUSE_FACTOR: Final = 50
"""With many tables, wait this many times the query's duration before repeating it."""

_FIRST_CREDIT: Final = 100_000
"""At most this many existing rows are assumed not to be in the statistics yet."""

_READ: Final = """
SELECT md5(concat_ws(' ', string_agg(oid::text, ',' ORDER BY oid),
           pg_postmaster_start_time(),
           (SELECT pg_stat_get_db_stat_reset_time(d.oid) FROM pg_database d
             WHERE datname = current_database()))),
       coalesce(sum(pg_stat_get_tuples_inserted(oid)), 0)::int8,
       coalesce(sum(pg_stat_get_tuples_updated(oid)), 0)::int8,
       coalesce(sum(pg_stat_get_tuples_deleted(oid)), 0)::int8,
       coalesce(sum(pg_stat_get_mod_since_analyze(oid)), 0)::int8,
       coalesce(sum(relfilenode::int8) FILTER (WHERE relfilenode <> oid), 0)::int8,
       coalesce(sum(oid::int8), 0)::int8,
       pg_snapshot_xmax(pg_current_snapshot())::text::int8
  FROM pg_class
 WHERE oid = ANY ({plain}::oid[] || ARRAY(
           SELECT relid::oid FROM unnest({partitioned}::oid[]) AS root,
                  pg_partition_tree(root) WHERE isleaf))
"""
_DIGEST_LENGTH: Final = 8


class Reading(NamedTuple):
    """The counters, the signs of updates and rewrites, and the next transaction id."""

    counters: WriteCounters
    updates: Updates
    next_xid: int


class Statistics:
    """Uses table statistics to detect outbox rows that polling has missed.

    Such a row was deleted before a poll saw it, or was copied in with an old ``txid``.
    The findings are stored with the position.

    Attributes:
        deleted_rows: the rows known to have been deleted before a poll, if any.

    """

    _tally: Tally
    _copies: Copies

    def __init__(self, state: PollState) -> None:
        self._connection = state.connection
        tables = state.outbox.tables
        self._query = (
            sql.SQL(_READ)
            .format(
                plain=[one.oid for one in tables if not one.is_partitioned],
                partitioned=[one.oid for one in tables if one.is_partitioned],
            )
            .as_bytes(state.connection)
        )
        self._due = 0.0
        self._polled = 0
        self.deleted_rows: DeletedRows | None = None

    @classmethod
    async def resume(cls, state: PollState, position: Position, newest: Poll) -> Self:
        """Continue from a stored position, or take a first reading."""
        self = cls(state)
        reading, tally = await self._read(), position.polling.tally
        if tally is None or not 0 <= newest.end - tally.number < TIMELINE_STEP // 2:
            credit = await _count_rows(state)
            tally = Tally(reading.counters, int(newest.end), credit, 0, _now_ms())
        self._tally, self._polled = tally, newest.end - tally.number
        self.deleted_rows = position.losses.deleted_rows
        # Rows since the newest poll can be judged only if none can have been updated.
        # `cdc adopt`, which raises the epoch, may have done so a moment ago.
        may_be_updated = reading.updates.are_any or position.epoch > 0
        xid = reading.next_xid if may_be_updated else newest.now.xmax
        updates = str(reading.updates)
        first = Copies(position.epoch, xid, NO_END, xid, 0, updates, newest.max_seq)
        self._copies = (copies_of(position) or first)._replace(end=NO_END)
        self._note_updates(reading)
        self._due = 0.0
        return self

    async def read_if_due(self) -> Reading | None:
        """Take a reading, unless the last one is recent."""
        return await self._read() if time.monotonic() >= self._due else None

    def note_poll(self, poll: Poll) -> None:
        """Count the rows of a new poll."""
        self._polled += poll.events

    def note_lead(self, lead: int) -> None:
        """Record the largest ``xmin - txid`` among the rows of a poll."""
        if lead > self._copies.savepoint_lead:
            self._copies = self._copies._replace(savepoint_lead=lead)

    def compare(self, reading: Reading, newest: Poll) -> bool:
        """Apply statistics that were read before the latest poll.

        Returns True if they revealed a change that should be stored immediately.
        """
        before, now_ms = (self.deleted_rows, self._copies), _now_ms()
        self._tally, lost = tallied(
            self._tally,
            reading.counters,
            polled=self._polled,
            number=int(newest.end),
            now_ms=now_ms,
        )
        self._polled = 0
        self.deleted_rows = with_loss(self.deleted_rows, lost, now_ms)
        self._note_updates(reading)
        return (self.deleted_rows, self._copies) != before

    def annotate(self, position: Position) -> Position:
        """Return the position with the current findings on deleted and copied rows."""
        # The periods of another epoch have lost their meaning along with its limits.
        periods = position.coverage.slot_periods if copies_of(position) else ()
        return (
            position.with_coverage(copies=self._copies, slot_periods=periods)
            .with_polling(tally=self._tally)
            .with_losses(deleted_rows=self.deleted_rows)
        )

    def _note_updates(self, reading: Reading) -> None:
        copies = self._copies
        if reading.updates.have_grown_since(Updates.parse(copies.updates)):
            copies = copies._replace(updated_before=reading.next_xid)
        self._copies = copies._replace(updates=str(reading.updates))

    async def _read(self) -> Reading:
        began = time.monotonic()
        ((scope, *counts, files, parts, next_xid),) = await self._connection.script(
            self._query
        )
        ended = time.monotonic()
        self._due = ended + max(_INTERVAL_S, _PAUSE_FACTOR * (ended - began))
        counters = WriteCounters(scope[:_DIGEST_LENGTH], *counts)
        return Reading(counters, Updates(counters.updated, files, parts), next_xid)


async def watching_for_copies(
    state: PollState, position: Position, first: Poll
) -> Position:
    """Return the position with which polling begins, or resumes after a slot.

    Rows that are copied in before the relay next starts are then recognized, too.
    """
    periods: tuple[SlotPeriod, ...] = ()
    if known := copies_of(position):
        periods = (
            *position.coverage.slot_periods,
            SlotPeriod(known.end, first.now.xmin),
        )
        periods = tuple(one for one in periods if max(one.first, known.since) < one.end)
    statistics = await Statistics.resume(state, position, first)
    copies = statistics.annotate(position).coverage.copies
    return position.with_coverage(copies=copies, slot_periods=periods)


async def _count_rows(state: PollState) -> int:
    """Count the existing rows, which the statistics may not include yet.

    Even rows that predate the ``txid`` column may be only seconds old.
    """
    rows = sql.SQL(" UNION ALL ").join(
        sql.SQL("SELECT FROM {}").format(table.source) for table in state.outbox.tables
    )
    query = sql.SQL("SELECT count(*) FROM ({} LIMIT {}) AS existing")
    ((count,),) = await state.connection.rows(query.format(rows, _FIRST_CREDIT))
    return int(count)


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
