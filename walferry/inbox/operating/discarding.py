"""Records ids as discarded, whether their events are stored or have yet to arrive.

A consumer skips an event whose id is recorded, so this works in any language. One
transaction records all ids, because discarding a key's first event releases the later
ones. Their stored messages are deleted afterwards, when no consumer can apply them.
Doing both at once would deadlock with a retry, or miss a row that is stored meanwhile.

The steps need a connection of their own in autocommit mode, closed after any error.
"""

# ruff: noqa: S608 - statements are composed from constants

import json
from collections.abc import Sequence
from typing import Final, NamedTuple

from walferry.connections import Query, Steps
from walferry.inbox import states
from walferry.inbox.operating import outcomes
from walferry.inbox.operating.stored_messages import locking
from walferry.inbox.tables import FORCE_DURABLE_COMMIT, Tables

RESERVED: Final = "walferry-"
"""Begins the ids of the inbox's own rows."""

# At a higher level, an id that a handler commits meanwhile would be an error.
_BEGIN: Final = "BEGIN ISOLATION LEVEL READ COMMITTED"
# A running handler decides its own event, so wait as long as a statement may take.
# Consumers wait for this transaction in turn, so it must not outlive a frozen command.
_LIMITS: Final = f"""
SELECT set_config('lock_timeout', '0', true),
    set_config('statement_timeout', '60s', true),
    set_config('idle_in_transaction_session_timeout', '60s', true),
    {FORCE_DURABLE_COMMIT}
"""
# The first lock waits for a vacuum, while the handlers go on.
_LOCKS: Final = (
    "LOCK {taken} IN SHARE UPDATE EXCLUSIVE MODE",
    "LOCK {taken} IN SHARE ROW EXCLUSIVE MODE",
)
# Returns the ids that were recorded already.
_RECORD: Final = f"""
WITH recorded AS (
    INSERT INTO {{taken}} (consumer, event_id)
    SELECT CAST($1 AS text), unnest(CAST($2 AS text[]))
    ON CONFLICT DO NOTHING RETURNING consumer, event_id
), marked AS (
    INSERT INTO {{taken}} (consumer, event_id)
    SELECT consumer, '{states.DISCARDED}' || event_id FROM recorded
    ON CONFLICT (consumer, event_id) DO UPDATE SET taken_at = EXCLUDED.taken_at
)
SELECT unnest(CAST($2 AS text[])) COLLATE "C" EXCEPT SELECT event_id FROM recorded
"""
_DELETE: Final = f"""
DELETE FROM {{failed}} AS f
WHERE {locking("consumer = $1 AND event_id = ANY (CAST($2 AS text[]))")}
"""
_OF_TYPE: Final = f"""
SELECT event_id FROM {{failed}} AS f
WHERE consumer = $1 AND {states.is_stored("f")} AND {states.type_as_json("f")} = $2
"""
# From both ends of each table, so that a few stray ids do not decide what is usual.
_SOME_IDS: Final = " UNION ALL ".join(
    f"""(
        SELECT event_id FROM {table}
        WHERE consumer = $1 AND NOT starts_with(event_id, '{RESERVED}')
        ORDER BY event_id {order} LIMIT 100
    )"""
    for table in ("{taken}", "{failed}")
    for order in ("ASC", "DESC")
)
_SAMPLE: Final = f"""
SELECT ARRAY({_SOME_IDS}), EXISTS (SELECT FROM {{offsets}} WHERE consumer = $1)
"""


class Sample(NamedTuple):
    """Some ids that a consumer has recorded, and whether it stores offsets instead."""

    ids: list[str]
    has_offsets: bool


def record(
    tables: Tables, consumer: str, ids: Sequence[str], *, locks_table: bool
) -> Steps[set[str]]:
    """Keep the consumer from applying these events; return those that it has applied.

    It begins with the highest id, which is the newest UUIDv7. In the consumer's own
    order, it would wait for one handler while the others apply the next events. But a
    batch takes its ids in ascending order, so the two can deadlock. ``locks_table``
    rules that out, by making all inboxes of the schema wait.
    """
    names, known = tables._asdict(), list[str]()
    for sql in _BEGIN, _LIMITS, *(_LOCKS if locks_table else ()):
        yield Query(sql.format(**names), has_rows=False)
    for some in outcomes.batches(sorted(ids, reverse=True)):
        rows = yield Query(_RECORD.format(**names), (consumer, some))
        known += [event_id for (event_id,) in rows]
    found = yield from outcomes.of_each(tables, consumer, known)
    yield Query("COMMIT", has_rows=False)
    return {event_id for event_id, outcome in found.items() if outcome == "applied"}


def delete_stored(tables: Tables, consumer: str, ids: Sequence[str]) -> Steps[None]:
    """Delete the stored messages of events whose ids are recorded."""
    yield Query(_BEGIN, has_rows=False)
    yield Query(_LIMITS, has_rows=False)
    values = consumer, list(ids)
    yield Query(_DELETE.format(**tables._asdict()), values, has_rows=False)
    yield Query("COMMIT", has_rows=False)


def stored_of(tables: Tables, consumer: str, event_type: str) -> Steps[list[str]]:
    """Return the ids of the stored events of a type."""
    values = consumer, json.dumps(event_type)
    rows = yield Query(_OF_TYPE.format(**tables._asdict()), values)
    return [event_id for (event_id,) in rows]


def sample(tables: Tables, consumer: str) -> Steps[Sample]:
    """Return what shows how the consumer identifies its events."""
    [(ids, has_offsets)] = yield Query(_SAMPLE.format(**tables._asdict()), (consumer,))
    # A discarded id may be an operator's mistake, which no event has had.
    found = yield from outcomes.of_each(tables, consumer, ids)
    return Sample([one for one in ids if found[one] != "discarded"] or ids, has_offsets)
