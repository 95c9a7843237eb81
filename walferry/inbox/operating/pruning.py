"""Deletes the ids of events that are too old to be redelivered.

Each batch covers a range of table blocks in its own transaction. That needs no index,
which would slow down every insert, and blocks no consumer, since a consumer touches
only its own event's row.
"""

# ruff: noqa: S608 - statements are composed from constants

import re
from datetime import timedelta
from typing import Any, Final

from walferry.connections import Query, Steps, run
from walferry.errors import UsageError
from walferry.inbox import states, tables
from walferry.inbox.operating import recorded_losses
from walferry.transactions import committed, complete, is_pool
lazy from walferry.inbox.tables import Tables

KEEP: Final = timedelta(days=90)

# 2 MB, some 20,000 ids: tens of milliseconds.
_BLOCKS: Final = 256
_UNITS: Final = {"h": "hours", "d": "days", "w": "weeks"}

# Epoch seconds, because psycopg parses timestamps only in the ISO DateStyle.
_NOW: Final = "CAST(extract(epoch FROM pg_catalog.now()) AS float8)"
_BEGIN: Final = f"""
SELECT {_NOW} - CAST($1 AS float8),
    pg_relation_size(CAST(CAST($2 AS text) AS regclass))
        / current_setting('block_size')::int8, {_NOW}
"""
_DELETE: Final = """
WITH deleted AS (
    DELETE FROM {taken}
    WHERE ctid >= CAST(CAST($1 AS text) AS tid)
        AND ctid < CAST(CAST($2 AS text) AS tid)
        AND taken_at < to_timestamp(CAST($3 AS float8)) AND NOT {is_reserved}
        AND (CAST($4 AS text) IS NULL OR consumer = $4)
    RETURNING consumer, event_id
), stale AS (
    -- Parked by one consumer while another applied it: without its id it would be new.
    DELETE FROM {failed} WHERE (consumer, event_id) IN (TABLE deleted)
)
SELECT count(*), {now} FROM deleted
"""
_FORGET: Final = f"""
DELETE FROM {{failed}} AS f
WHERE NOT {states.is_stored("f")} AND failed_at < to_timestamp(CAST($1 AS float8))
    AND (CAST($2 AS text) IS NULL OR consumer = $2)
"""


def prune(
    connection: Any,
    *,
    keep: timedelta = KEEP,
    consumer: str | None = None,
    schema: str = tables.SCHEMA,
) -> Any:
    """Delete the event ids that are older than ``keep``, and return how many.

    Args:
        connection: a pool, an engine, or a connection in autocommit mode with no open
            transaction. Await the call if it is asynchronous.
        keep: how long to keep an id.
        consumer: prune only this consumer; None for all.
        schema: the schema of the inbox tables.

    """
    pruning = Pruning(tables.in_schema(schema), keep, consumer)
    if is_pool(connection):
        return complete(connection, pruning.on_pool(connection))
    return run(connection, pruning.steps(), autocommit=True)


class Pruning:
    """A pass over the table of ids, in steps that each need their own transaction."""

    def __init__(self, names: Tables, keep: object, consumer: str | None) -> None:
        if not isinstance(keep, timedelta) or keep <= timedelta():
            raise UsageError(
                f"keep must be a positive duration, not {keep}: pass, for example,"
                " timedelta(days=90)"
            )
        self.keep_s = keep.total_seconds()
        self._names = names
        self._consumer = consumer
        self._blocks: range | None = None
        self._horizon = self._last_began = 0.0
        self._deleted = 0

    def steps(self) -> Steps[int]:
        """Make a whole pass in autocommit mode; return how many ids were deleted."""
        while (yield from self.step()):
            pass
        return self._deleted

    async def on_pool(self, pool: Any) -> int:
        """Make a whole pass on a pool; return how many ids were deleted."""
        while await committed(pool, self.step()):
            pass
        return self._deleted

    def step(self) -> Steps[bool]:
        """Run one query; return False at the end of a pass, which may be repeated."""
        if self._blocks is None:
            begin = Query(_BEGIN, (self.keep_s, self._names.taken))
            [(self._horizon, size, self._last_began)] = yield begin
            self._blocks = range(0, size, _BLOCKS)
        elif self._blocks:
            yield from self._delete(self._blocks[0])
            self._blocks = self._blocks[1:]
        else:
            # Drop the failure counts of messages that were never redelivered.
            forget = _FORGET.format(failed=self._names.failed)
            yield Query(forget, (self._horizon, self._consumer), has_rows=False)
            self._blocks = None
        return self._blocks is not None

    def _delete(self, block: int) -> Steps[None]:
        sql = _DELETE.format(
            **self._names._asdict(), now=_NOW, is_reserved=recorded_losses.IS_RESERVED
        )
        places = f"({block},0)", f"({block + _BLOCKS},0)"
        [(count, began)] = yield Query(sql, (*places, self._horizon, self._consumer))
        if began == self._last_began:
            raise UsageError(
                "this connection is in a transaction, and would lock all deleted"
                " rows until it ends: pass one in autocommit mode"
            )
        self._deleted, self._last_began = self._deleted + count, began


def duration(text: str) -> timedelta:
    """Parse a duration such as ``12h``, ``30d`` or ``8w``, or raise UsageError."""
    found = re.fullmatch(r"(\d{1,5})([hdw])", text)
    if found is None:
        cause = "is not a duration"
        if re.fullmatch(r"\d+m", text, re.IGNORECASE):
            cause = "could mean months or minutes, and deleted ids cannot be restored"
        raise UsageError(f"{text!r} {cause}: write 12h, 30d or 8w")
    return timedelta(**{_UNITS[found[2]]: int(found[1])})
