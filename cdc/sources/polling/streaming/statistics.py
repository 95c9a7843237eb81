"""Reads the server's statistics for the outbox, to detect what polling cannot see.

They reveal rows that were deleted before they were polled (see
:mod:`cdc.sources.polling.streaming.insert_counts`).
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final, Self

from psycopg import sql

from cdc.position.record import TIMELINE_STEP, Tally, WriteCounters
from cdc.sources.polling.streaming.insert_counts import tallied, with_copies, with_loss

if TYPE_CHECKING:
    from cdc.position import DeletedRows, Position
    from cdc.sources.polling.queries.poll import Poll
    from cdc.sources.polling.verification.state import PollState

_INTERVAL_S: Final = 1.0
_PAUSE_FACTOR: Final = 50
"""With many tables, wait this many times the query's duration before repeating it."""

_FIRST_CREDIT: Final = 100_000
"""When loss detection starts, up to this many existing rows count as polled.

The server's statistics may report their inserts late, and those would otherwise look
like lost rows.
"""

_READ: Final = """
SELECT md5(concat_ws(' ', string_agg(oid::text, ',' ORDER BY oid),
           pg_postmaster_start_time(),
           (SELECT pg_stat_get_db_stat_reset_time(d.oid) FROM pg_database d
             WHERE datname = current_database()))),
       coalesce(sum(pg_stat_get_tuples_inserted(oid)), 0)::int8,
       coalesce(sum(pg_stat_get_tuples_updated(oid)), 0)::int8,
       coalesce(sum(pg_stat_get_tuples_deleted(oid)), 0)::int8,
       coalesce(sum(pg_stat_get_mod_since_analyze(oid)), 0)::int8
  FROM pg_class
 WHERE oid = ANY ({plain}::oid[] || ARRAY(
           SELECT relid::oid FROM unnest({partitioned}::oid[]) AS root,
                  pg_partition_tree(root) WHERE isleaf))
"""
_DIGEST_LENGTH: Final = 8


class StatisticsReader:
    """Reads Postgres's insert, update and delete counters for the outbox tables."""

    def __init__(self, state: PollState) -> None:
        self._connection = state.connection
        tables = state.outbox.tables
        self._query = (
            sql.SQL(_READ)
            .format(
                plain=[table.oid for table in tables if not table.is_partitioned],
                partitioned=[table.oid for table in tables if table.is_partitioned],
            )
            .as_bytes(state.connection)
        )
        self._due = 0.0

    async def read(self) -> WriteCounters:
        """Return the current write counters, summed over the outbox tables."""
        ((scope, *counts),) = await self._connection.script(self._query)
        return WriteCounters(scope[:_DIGEST_LENGTH], *counts)

    async def read_if_due(self) -> WriteCounters | None:
        """Return the write counters; None if this method has read them recently."""
        began = time.monotonic()
        if began < self._due:
            return None
        reading = await self.read()
        ended = time.monotonic()
        self._due = ended + max(_INTERVAL_S, _PAUSE_FACTOR * (ended - began))
        return reading


class DeletionWatch:
    """Detects rows that were deleted before a poll saw them.

    Attributes:
        rows: how many such rows were detected, and when; None if no row was lost.

    """

    def __init__(self, tally: Tally, polled: int, rows: DeletedRows | None) -> None:
        self._tally = tally
        self._polled = polled
        self.rows = rows

    @classmethod
    async def resume(
        cls, state: PollState, position: Position, newest: Poll, reading: WriteCounters
    ) -> Self:
        """Resume detecting deleted rows, from the counts saved in ``position``.

        If ``position`` has no usable counts, counting starts anew from ``reading``,
        which holds Postgres's current counters.
        """
        tally = position.polling.tally
        if tally is None or not 0 <= newest.end - tally.number < TIMELINE_STEP // 2:
            credit = await _count_rows(state)
            tally = Tally(reading, int(newest.end), credit, 0, _now_ms())
        return cls(tally, newest.end - tally.number, position.losses.deleted_rows)

    def note_poll(self, poll: Poll) -> None:
        """Count the rows of a new poll."""
        self._polled += poll.events

    def note_copies(self, rows: int) -> None:
        """Count the rows that have a copied ``txid`` as if they had been polled.

        ``INSERT ... SELECT *`` can give a new row the ``txid`` of an old transaction.
        Postgres counts the insert but no poll selects the row, so the row would look
        lost. ``rows`` is how many such rows the outbox has now.
        """
        self._tally = with_copies(self._tally, rows)

    def suspects_loss(self, reading: WriteCounters, newest: Poll) -> bool:
        """Return whether rows seem to be deleted unread, without recording the loss."""
        return self._tallied(reading, newest)[1] > 0

    def compare(self, reading: WriteCounters, newest: Poll) -> bool:
        """Check for rows deleted before a poll saw them; return True for a new loss.

        Such rows show up as committed inserts that Postgres has counted but the relay
        has not polled. Their number is added to ``self.rows``.

        ``reading`` holds Postgres's counters. They must have been read before the
        latest poll, or rows inserted after that poll could look lost.
        """
        self._tally, lost = self._tallied(reading, newest)
        self._polled = 0
        self.rows = with_loss(self.rows, lost, _now_ms())
        return lost > 0

    def annotate(self, position: Position) -> Position:
        """Return ``position`` with the counts of inserted, polled and lost rows."""
        position = position.with_polling(tally=self._tally)
        return position.with_losses(deleted_rows=self.rows)

    def _tallied(self, reading: WriteCounters, newest: Poll) -> tuple[Tally, int]:
        return tallied(
            self._tally,
            reading,
            polled=self._polled,
            number=int(newest.end),
            now_ms=_now_ms(),
        )


async def _count_rows(state: PollState) -> int:
    """Count the rows that are already in the outbox, up to a limit.

    When the detection of deleted rows starts, these rows are treated as polled.
    Postgres's statistics may report their inserts late, and an insert without a polled
    row would look like a loss.

    Rows that predate the ``txid`` column are counted too, because the column may have
    been added only seconds ago.
    """
    rows = sql.SQL(" UNION ALL ").join(
        sql.SQL("SELECT FROM {}").format(table.source) for table in state.outbox.tables
    )
    query = sql.SQL("SELECT count(*) FROM ({} LIMIT {}) AS existing")
    ((count,),) = await state.connection.rows(query.format(rows, _FIRST_CREDIT))
    return int(count)


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
