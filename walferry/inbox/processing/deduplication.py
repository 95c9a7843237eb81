"""Deduplication: stores event ids and reports which of them are new."""

from collections.abc import Sequence
from typing import Final

from walferry import sqlite
from walferry.connections import POSTGRES, SQLITE, Query, Steps, is_sqlite
from walferry.inbox.processing.failures import (
    ParkedMessage,
    is_event,
    keys_of,
    park_behind,
    release,
    release_all,
)
from walferry.inbox.tables import FORCE_DURABLE_COMMIT, Store
lazy from walferry.inbox.message import Arrival

# Insert in id order, or two consumers with the same events could deadlock.
_TAKE: Final = """{before}
INSERT INTO {{taken}} (consumer, event_id)
SELECT CAST($1 AS text), id FROM unnest(CAST($2 AS text[])) AS given (id)
{condition}
ORDER BY id COLLATE "C"
ON CONFLICT DO NOTHING
RETURNING event_id, {durably}
"""
_TAKE_NORMALLY: Final = _TAKE.format(
    durably=f"{FORCE_DURABLE_COMMIT}, {{stamp}}",
    before="",
    condition="""WHERE NOT EXISTS (
    SELECT FROM {failed} WHERE consumer = $1 AND event_id = ANY (CAST($2 AS text[]))
) AND NOT EXISTS (
    SELECT FROM {failed} WHERE consumer = $1 AND ordered_by = ANY (CAST($3 AS text[]))
)""",
)
# The same for one id and at most one key, as array parameters are slow to convert.
_TAKE_SINGLE: Final = f"""
INSERT INTO {{taken}} (consumer, event_id) SELECT CAST($1 AS text), CAST($2 AS text)
WHERE (
    SELECT event_id FROM {{failed}} WHERE {is_event("$2")} ORDER BY event_id
) IS NULL AND NOT EXISTS (
    SELECT FROM {{failed}} WHERE consumer = $1 AND ordered_by = CAST($3 AS text)
)
ON CONFLICT DO NOTHING
RETURNING event_id, {FORCE_DURABLE_COMMIT}, {{stamp}}
"""  # noqa: S608 - composed from constants
# Also deletes the events' failure counts, which takes effect only on commit.
_AFTER_FAILURES: Final = _TAKE.format(
    durably=FORCE_DURABLE_COMMIT,
    before="""
WITH tried AS (
    DELETE FROM {failed}
    WHERE consumer = $1 AND event_id = ANY (CAST($2 AS text[])) AND NOT is_parked
)""",
    condition="",
)
_REGARDLESS: Final = _TAKE.format(durably=FORCE_DURABLE_COMMIT, before="", condition="")
_TAKEN_AMONG: Final = """
SELECT event_id FROM {taken} WHERE consumer = $1 AND event_id = ANY (CAST($2 AS text[]))
"""
_IS_TAKEN: Final = "SELECT true FROM {taken} WHERE consumer = $1 AND event_id = $2"


def is_taken(store: Store, arrival: Arrival) -> Steps[bool]:
    """Return whether the inbox has recorded this event as applied."""
    table, dialect = store.tables.taken, POSTGRES
    if (yield from is_sqlite()):
        table, dialect = sqlite.without_schema(table), SQLITE
    values = store.consumer, arrival.event_id
    return bool((yield Query(_IS_TAKEN.format(taken=table), values, dialect=dialect)))


def taken_among(store: Store, ids: set[str]) -> Steps[set[str]]:
    """Return which of the ids that :func:`take` refused are applied, and not parked."""
    if not ids or (yield from is_sqlite()):
        return ids
    rows = yield Query(store.sql(_TAKEN_AMONG), (store.consumer, list(ids)))
    return {event_id for (event_id,) in rows}


def take_id(store: Store, event_id: str) -> Steps[bool]:
    """Record an id, whatever is parked; return whether it is new."""
    return bool((yield Query(store.sql(_REGARDLESS), (store.consumer, [event_id]))))


def take_one(store: Store, arrival: Arrival) -> Steps[bool]:
    """Record a message's id in the inbox; return whether the caller should apply it.

    False means that it is a duplicate, or is parked (set aside for a later retry).
    """
    if isinstance(arrival.message, ParkedMessage):
        yield from require_server(store)
        return (yield from release(store, arrival))
    return bool((yield from take(store, [arrival])))


def take_batch(store: Store, arrivals: Sequence[Arrival]) -> Steps[set[str]]:
    """Like :func:`take`, for messages that are either all new or all stored."""
    if isinstance(arrivals[0].message, ParkedMessage):
        yield from require_server(store)
        return (yield from release_all(store, arrivals))
    return (yield from take(store, arrivals))


def take(store: Store, arrivals: Sequence[Arrival]) -> Steps[set[str]]:
    """Deduplicate messages by inserting their ids into the inbox table.

    Returns the ids of the messages that the consumer should process now.

    A message that must wait for a failed one with the same key is stored for later.
    Its id is then neither inserted nor returned.
    """
    ids = [arrival.event_id for arrival in arrivals]
    if (yield from is_sqlite()):
        return (yield from sqlite.take(store.tables.taken, store.consumer, ids))
    keys = keys_of(arrivals)
    if len(ids) == 1 and len(keys) <= 1:
        values = store.consumer, ids[0], keys[0] if keys else None
        rows = yield Query(store.sql(_TAKE_SINGLE), values)
    else:
        rows = yield Query(store.sql(_TAKE_NORMALLY), (store.consumer, ids, keys))
    if rows and store.server:
        store.server.require(*rows[0][2:])
    elif not rows:
        yield from require_server(store)
        # Either all are duplicates, or an event or key has a recorded failure.
        free = yield from park_behind(store, arrivals)
        ids = [arrival.event_id for arrival in free]
        rows = yield Query(store.sql(_AFTER_FAILURES), (store.consumer, ids))
    return {row[0] for row in rows}


def require_server(store: Store) -> Steps[None]:
    """Refuse a server that may lack a loop's earlier commits, as :func:`take` does."""
    if store.server:
        store.server.require(*(yield Query(store.sql("SELECT {stamp}")))[0])
