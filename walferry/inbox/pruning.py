"""Deletes the ids of events that are too old to be redelivered.

Each batch covers a range of table blocks in its own transaction. That needs no index,
which would slow down every insert, and blocks no consumer, since a consumer touches
only its own event's row.
"""

# ruff: noqa: S608 - statements are composed from constants
from __future__ import annotations

import re
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final

from walferry.connections import Query, run
from walferry.errors import UsageError
from walferry.inbox import tables
from walferry.inbox.failures import IS_LISTED

if TYPE_CHECKING:
    from walferry.connections import Steps
    from walferry.inbox.tables import Tables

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
        AND taken_at < to_timestamp(CAST($3 AS float8))
        AND (CAST($4 AS text) IS NULL OR consumer = $4)
    RETURNING consumer, event_id
), stale AS (
    -- Parked by one consumer while another applied it: without its id it would be new.
    DELETE FROM {failed} WHERE (consumer, event_id) IN (TABLE deleted)
)
SELECT count(*), {now} FROM deleted
"""
_FORGET: Final = f"""
DELETE FROM {{failed}}
WHERE NOT {IS_LISTED} AND failed_at < to_timestamp(CAST($1 AS float8))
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
        connection: in autocommit mode, with no open transaction. Await the call if it
            is asynchronous.
        keep: how long to keep an id.
        consumer: prune only this consumer; None for all.
        schema: the schema of the inbox tables.

    """
    steps = _delete(tables.in_schema(schema), keep, consumer)
    return run(connection, steps, autocommit=True)


def _delete(names: Tables, keep: timedelta, consumer: str | None) -> Steps[int]:
    if keep <= timedelta():
        raise UsageError(f"keep must be a positive duration, not {keep}")
    [(horizon, size, last)] = yield Query(_BEGIN, (keep.total_seconds(), names.taken))
    deleted = 0
    for block in range(0, size, _BLOCKS):
        places = f"({block},0)", f"({block + _BLOCKS},0)"
        [(count, now)] = yield Query(
            _DELETE.format(**names._asdict(), now=_NOW), (*places, horizon, consumer)
        )
        if now == last:
            raise UsageError(
                "this connection is in a transaction, and would lock all deleted"
                " rows until it ends: pass one in autocommit mode"
            )
        deleted, last = deleted + count, now
    # Drop the failure counts of messages that were never redelivered.
    forget = _FORGET.format(failed=names.failed)
    yield Query(forget, (horizon, consumer), has_rows=False)
    return deleted


def duration(text: str) -> timedelta:
    """Parse a duration such as ``12h``, ``30d`` or ``8w``, or raise UsageError."""
    found = re.fullmatch(r"(\d{1,5})([hdw])", text)
    if found is None:
        raise UsageError(f"{text!r} is not a duration: write 12h, 30d or 8w")
    return timedelta(**{_UNITS[found[2]]: int(found[1])})
