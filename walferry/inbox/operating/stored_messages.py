"""What an operator does with stored messages: count, list, retry and discard them."""

# ruff: noqa: S608 - statements are composed from constants

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

from walferry.connections import Query, Steps
from walferry.inbox import states
from walferry.inbox.message import Message
from walferry.inbox.status import ParkedEvent, Stored
from walferry.inbox.tables import BOOKMARKS, Store, Tables

_OF_CONSUMER: Final = "(CAST($1 AS text) IS NULL OR consumer = $1)"
_COUNT: Final = f"""
SELECT count(*) FILTER (WHERE {states.is_parked("f")}),
    count(*) FILTER (WHERE {states.is_retrying("f")})
FROM {{failed}} AS f WHERE {_OF_CONSUMER}
"""
_DESCRIPTION: Final = f"""
consumer, topic, event_id, attempts, error, {states.age_s("oldest")},
CAST(headers AS text), (
    SELECT true FROM {{failed}} AS f
    WHERE f.consumer = oldest.consumer AND f.ordered_by = oldest.ordered_by
        AND f.number < oldest.number AND {states.is_stored("f")}
    ORDER BY f.number DESC LIMIT 1
) IS NOT NULL
"""
_OLDEST: Final = f"""
SELECT {_DESCRIPTION} FROM (
    SELECT * FROM {{failed}} AS f WHERE {_OF_CONSUMER} AND (
        {states.is_parked("f")} OR CAST($3 AS boolean) AND {states.is_stored("f")}
    )
    ORDER BY attempts = 0, number LIMIT $2
) AS oldest ORDER BY number
"""
_FIRST: Final = f"""
SELECT {_DESCRIPTION} FROM (
    SELECT * FROM {{failed}} AS f WHERE consumer = $1 AND {states.is_stored("f")}
    ORDER BY number LIMIT 1
) AS oldest
"""


def blockers(condition: str) -> str:
    """Return a query for the rows that only wait, in the keys of those that match.

    It selects their ``consumer`` and ``event_id``, the id that each ``waits_for``, and
    that event's ``error``. With ``park_key=False``, a key's parked rows do not block
    its retrying ones.
    """
    return f"""
    SELECT consumer, event_id, waits_for, error FROM (
        SELECT consumer, event_id, attempts,
            first_value(event_id) OVER of_key AS waits_for,
            first_value(error) OVER of_key AS error
        FROM {{failed}} AS f
        WHERE {states.is_stored("f")} AND (consumer, ordered_by) IN (
            SELECT consumer, ordered_by FROM {{failed}} WHERE {condition}
        )
        WINDOW of_key AS (
            PARTITION BY consumer, ordered_by, {states.is_retrying("f")} ORDER BY number
        )
    ) AS stored WHERE attempts = 0 AND waits_for <> event_id"""


_IS_LISTED: Final = """(consumer, event_id) IN (
    SELECT * FROM unnest(CAST($1 AS text[]), CAST($2 AS text[]))
)"""
_CONTENT: Final = f"""
SELECT consumer, event_id, key, CAST(headers AS text), {states.is_parked("f")}
FROM {{failed}} AS f WHERE {_IS_LISTED}
"""
_BLOCKERS: Final = f"""
SELECT consumer, event_id, waits_for FROM ({blockers(_IS_LISTED)}) AS waiting
"""
# A key is on the move if its first message has not failed, or has only lately begun to.
_COUNT_WAITING: Final = f"""
SELECT topic, count(*) FROM (
    SELECT topic, attempts, first_value(
        attempts = 0
        OR {states.is_retrying("f")} AND {states.age_s("f")} < CAST($2 AS float8)
    ) OVER (PARTITION BY ordered_by ORDER BY number) AS is_moving
    FROM {{failed}} AS f WHERE consumer = $1 AND {states.is_stored("f")}
        AND (CAST($3 AS boolean) OR {states.is_retrying("f")})
) AS stored
WHERE attempts = 0 AND is_moving GROUP BY topic
"""
_IS_TO_RETRY: Final = f"""
(CAST($2 AS text) IS NULL OR event_id = $2) AND attempts > 0 AND {states.is_parked("f")}
"""


def locking(condition: str) -> str:
    """Return a condition that first locks all its rows, by key and then by age.

    Consumers lock them in that order, but an UPDATE does so as it finds them, and could
    deadlock. Postgres runs the subquery once, before it updates any row.
    """
    return f"""{condition} AND 0 < (SELECT count(*) FROM (
        SELECT FROM {{failed}} AS f WHERE {condition}
        ORDER BY ordered_by, number FOR UPDATE
    ) AS locked)"""


_REQUEST_RETRY: Final = f"""
WITH requested AS (
    UPDATE {{failed}} AS f SET error = {states.requested_error("f")}
    WHERE {locking(f"consumer = $1 AND {_IS_TO_RETRY}")}
    RETURNING true
)
SELECT count(*) FROM requested
"""
_IS_TO_MOVE: Final = f"""
consumer = $1 AND {states.is_stored("f")} AND {states.has_mark("f", "$3")}
AND (CAST($2 AS text) IS NULL OR event_id = $2 OR ordered_by = (
    SELECT ordered_by FROM {{failed}} WHERE consumer = $1 AND event_id = $2
))
"""
_MOVE: Final = f"""
WITH moved AS (
    UPDATE {{failed}} AS f SET
        headers = {states.with_other_mark("f", "$3", "$4")},
        error = CASE WHEN {_IS_TO_RETRY} THEN {states.requested_error("f")}
            ELSE error END
    WHERE {locking(_IS_TO_MOVE)}
    RETURNING true
)
SELECT count(*) FROM moved
"""
# Returning a column of the inbox, or naming a conflict target, would need SELECT on it.
_DISCARD: Final = f"""
WITH discarded AS (
    DELETE FROM {{failed}} AS f
    WHERE consumer = $1 AND event_id = $2 AND {states.is_stored("f")}
    RETURNING consumer, event_id
), remembered AS (
    INSERT INTO {{taken}} (consumer, event_id) TABLE discarded ON CONFLICT DO NOTHING
    RETURNING true
), marked AS (
    INSERT INTO {{taken}} (consumer, event_id)
    SELECT consumer, '{states.DISCARDED}' || event_id FROM discarded, remembered
    ON CONFLICT DO NOTHING
)
SELECT event_id FROM discarded
"""
_MAY_READ: Final = """
SELECT has_table_privilege(CAST($1 AS text), 'SELECT')
    AND has_table_privilege(CAST($2 AS text), 'SELECT')
"""
# Steps through the primary key from one name to the next, instead of reading all ids.
_CONSUMERS: Final = f"""
WITH RECURSIVE known (name) AS (
    SELECT min(consumer) FROM {{taken}}
    UNION ALL
    SELECT (SELECT min(consumer) FROM {{taken}} WHERE consumer > name)
    FROM known WHERE name IS NOT NULL
)
SELECT name FROM known WHERE name IS NOT NULL
UNION SELECT consumer FROM {{failed}}
UNION SELECT consumer FROM {{offsets}} WHERE consumer <> '{BOOKMARKS}'
"""


class Summary(NamedTuple):
    """How many messages are parked and retrying, and the oldest that were asked for."""

    parked: int
    retrying: int
    oldest: list[ParkedEvent]


def summarize(
    tables: Tables, consumer: str | None, limit: int, *, with_retrying: bool = False
) -> Steps[Summary]:
    """Count the stored messages of one or all consumers, and describe the oldest.

    Within ``limit``, those that have failed go before those that only wait.
    """
    [(parked, retrying)] = yield Query(_COUNT.format(**tables._asdict()), (consumer,))
    rows = []
    if parked or (retrying and with_retrying):
        values = consumer, limit, with_retrying
        rows = yield Query(_OLDEST.format(**tables._asdict()), values)
    return Summary(parked, retrying, [*map(_described, rows)])


class Details(NamedTuple):
    """What only an operator sees of a message, since a health route shows no keys."""

    type: str | None
    key: str | None
    is_parked: bool
    waits_for: str | None


def details(
    tables: Tables, events: Sequence[ParkedEvent]
) -> Steps[list[tuple[ParkedEvent, Details]]]:
    """Add the details to each of these messages that is still stored."""
    names = [one.consumer for one in events], [one.event_id for one in events]
    rows = yield Query(_BLOCKERS.format(**tables._asdict()), names)
    waits_for = {(consumer, event_id): first for consumer, event_id, first in rows}
    rows = yield Query(_CONTENT.format(**tables._asdict()), names)
    found = {}
    for consumer, event_id, key, stored, is_parked in rows:
        headers, _ = states.load_headers(stored)
        message = Message(key=None if key is None else bytes(key), headers=headers)
        first = waits_for.get(name := (consumer, event_id))
        found[name] = Details(message.type, message.key_text, is_parked, first)
    listed = zip(events, zip(*names, strict=True), strict=True)
    return [(event, found[name]) for event, name in listed if name in found]


def survey(store: Store) -> Steps[Stored]:
    """Describe a consumer's stored messages, for its status."""
    parked, retrying, oldest = yield from summarize(store.tables, store.consumer, 1)
    rows = []
    if parked or retrying:
        rows = yield Query(store.sql(_FIRST), (store.consumer,))
    first = _described(rows[0]) if rows else None
    return Stored(parked, retrying, next(iter(oldest), None), first)


def _described(row: tuple[Any, ...]) -> ParkedEvent:
    *columns, headers, is_behind = row
    event = replace(ParkedEvent(*columns), is_behind=is_behind)
    queue = next(iter(states.load_queues(headers)), None)
    return replace(event, error=states.load_error(event.error), queue=queue)


def count_waiting(store: Store, patience_s: float) -> Steps[dict[str, int]]:
    """Count each topic's messages that wait behind others, and may soon be applied.

    That excludes keys that are parked, or have been failing for over ``patience_s``.
    """
    values = store.consumer, patience_s, store.by_key
    return dict((yield Query(store.sql(_COUNT_WAITING), values)))


def request_retry(tables: Tables, consumer: str, event_id: str | None) -> Steps[int]:
    """Make one or all parked messages that have failed due; return how many."""
    sql = _REQUEST_RETRY.format(**tables._asdict())
    [(count,)] = yield Query(sql, (consumer, event_id))
    return int(count)


def move(
    tables: Tables, consumer: str, event_id: str | None, *, old: str, new: str
) -> Steps[int]:
    """Give one queue's stored messages to another, and return how many there were.

    With an id, only those of that event's key move. The same messages become due as
    with :func:`request_retry`.
    """
    marks = (states.queue_marks(queue)[0] for queue in (old, new))
    sql = _MOVE.format(**tables._asdict())
    [(count,)] = yield Query(sql, (consumer, event_id, *marks))
    return int(count)


def discard(tables: Tables, consumer: str, event_id: str) -> Steps[bool]:
    """Delete a stored message and record its discard; return whether there was one."""
    sql = _DISCARD.format(**tables._asdict())
    return bool((yield Query(sql, (consumer, event_id))))


def consumers(tables: Tables) -> Steps[list[str] | None]:
    """Return the names that have any rows; None if this role cannot read them all."""
    if not (yield Query(_MAY_READ, (tables.taken, tables.offsets)))[0][0]:
        return None
    rows = yield Query(_CONSUMERS.format(**tables._asdict()))
    return sorted(name for (name,) in rows)
