"""Counts and deletes all rows of a consumer, in short transactions.

Each statement takes the next rows in the primary key's order, so its cost depends on
neither the consumer's size nor the other consumers.

The steps need a connection of their own in autocommit mode, closed after any error.
"""

# ruff: noqa: S608 - statements are composed from constants

import json
from math import inf
from typing import Final, NamedTuple

from walferry.connections import Query, Rows, Steps
from walferry.inbox import states
from walferry.inbox.operating import outcomes, pausing, recorded_losses
from walferry.inbox.tables import BOOKMARKS, FORCE_DURABLE_COMMIT, Tables

QUIET_S: Final = 600
"""A consumer that has applied or failed an event within this time counts as active."""

_AT_ONCE: Final = 10_000
_AGE: Final = "date_part('epoch', pg_catalog.now() - {})"
# A pause or a loss stops the instances that still run.
_STOPS: Final = (
    f"(event_id = '{pausing.PAUSED_UNTIL}' OR {recorded_losses.IS_RESERVED})"
)
_IS_EVENT: Final = f"NOT {_STOPS} AND NOT starts_with(event_id, '{states.DISCARDED}')"
# A discard is no activity, or whoever resolves the stored events would have to wait.
_COUNT_IDS: Final = f"""
SELECT max(event_id), count(*) FILTER (WHERE {_IS_EVENT}), min(CASE
    WHEN {_AGE.format("taken_at")} >= {QUIET_S} OR NOT ({_IS_EVENT}) THEN NULL
    WHEN {outcomes.IS_DISCARDED} IS NOT TRUE THEN {_AGE.format("taken_at")}
END)
FROM (
    SELECT * FROM {{taken}} WHERE consumer = $1 AND event_id > $2
    ORDER BY event_id LIMIT {_AT_ONCE}
) AS t
"""
# A bookmark's topic is a JSON array that begins with the inbox's name.
_IS_OWN_OFFSET: Final = f"""CASE
    WHEN consumer = '{BOOKMARKS}' THEN starts_with(topic, CAST($2 AS text))
    ELSE consumer = $1
END"""
_COUNT_REST: Final = f"""
SELECT count(*) FILTER (WHERE {states.is_stored("f")}),
    (SELECT count(*) FROM {{versions}} WHERE consumer = $1),
    (SELECT count(*) FROM {{offsets}} WHERE {_IS_OWN_OFFSET}),
    {_AGE.format("max(failed_at)")},
    count(*) > 0
        OR (SELECT min(event_id) FROM {{taken}} WHERE consumer = $1) IS NOT NULL
FROM {{failed}} AS f WHERE consumer = $1
"""
_DELETE_LAST: Final = f"""
WITH offsets AS (DELETE FROM {{offsets}} WHERE {_IS_OWN_OFFSET}),
    stops AS (DELETE FROM {{taken}} WHERE consumer = $1 AND {_STOPS})
SELECT {FORCE_DURABLE_COMMIT}
"""


class Holdings(NamedTuple):
    """What the tables have of a consumer.

    Attributes:
        offsets: includes its bookmarks.
        quiet_s: the time since it has applied or failed an event, if that is less than
            ``QUIET_S``; otherwise at least that.
        has_rows: whether it has any, including a pause or a count of failures.

    """

    ids: int
    stored: int
    versions: int
    offsets: int
    quiet_s: float
    has_rows: bool


def survey(tables: Tables, consumer: str) -> Steps[Holdings]:
    """Count a consumer's rows, and change nothing."""
    names, ids, last, ages = tables._asdict(), 0, "", []
    while last is not None:
        counting = Query(_COUNT_IDS.format(**names), (consumer, last))
        [(last, count, age_s)] = yield from _in_key_order(counting)
        ids += count
        ages.append(age_s)
    [row] = yield Query(_COUNT_REST.format(**names), _with_prefix(consumer))
    stored, versions, offsets, age_s, has_rows = row
    quiet_s = min((one for one in (*ages, age_s) if one is not None), default=inf)
    has_rows = has_rows or bool(versions or offsets)
    return Holdings(ids, stored, versions, offsets, quiet_s, has_rows)


def delete(tables: Tables, consumer: str, *, with_stored: bool) -> Steps[bool]:
    """Delete a consumer's rows; return False if it has written new ones meanwhile.

    Its pause is deleted last, and only on success, because an instance that still runs
    would go on without its ids. Stored events go first: a stale copy of an applied
    event would count as new without its id.
    """
    may_go = "true" if with_stored else f"NOT {states.is_stored('f')}"
    yield from _delete_each(tables.failed, "event_id", may_go, consumer)
    yield from _delete_each(tables.taken, "event_id", f"NOT {_STOPS}", consumer)
    yield from _delete_each(tables.versions, "aggregate", "true", consumer)
    left = yield from survey(tables, consumer)
    if left.ids or left.stored or left.versions:
        return False
    yield Query(_DELETE_LAST.format(**tables._asdict()), _with_prefix(consumer))
    return True


def _delete_each(table: str, key: str, condition: str, consumer: str) -> Steps[None]:
    sql = f"""
    WITH deleted AS (
        DELETE FROM {table} WHERE ctid = ANY (ARRAY(
            SELECT ctid FROM {table} AS f
            WHERE consumer = $1 AND {key} >= $2 AND {condition}
            ORDER BY {key} LIMIT {_AT_ONCE}
        ))
        RETURNING {key}
    )
    SELECT max({key}), {FORCE_DURABLE_COMMIT} FROM deleted
    """
    last = ""
    while last is not None:
        [(last, _)] = yield from _in_key_order(Query(sql, (consumer, last)))


def _in_key_order(query: Query) -> Steps[Rows]:
    """Run a batch. With stale statistics, each would sort all the remaining rows."""
    yield Query("BEGIN", has_rows=False)
    yield Query("SET LOCAL enable_sort = off", has_rows=False)
    rows = yield query
    yield Query("COMMIT", has_rows=False)
    return rows


def _with_prefix(consumer: str) -> tuple[str, str]:
    return consumer, json.dumps([consumer]).removesuffix("]") + ","
