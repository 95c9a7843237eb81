"""Looks up what an inbox has recorded of events. It only reads."""

# ruff: noqa: S608 - statements are composed from constants

from collections.abc import Iterator, Sequence
from itertools import batched
from typing import Final, Literal
from uuid import UUID

from walferry import sqlite
from walferry.connections import Query, Steps, is_sqlite
from walferry.errors import UsageError
from walferry.inbox import states
from walferry.inbox.message import Arrival, Message, require_storable_id
from walferry.inbox.operating.loss import LOSS_PREFIX
from walferry.inbox.operating.pausing import PAUSED_UNTIL
from walferry.inbox.processing.deduplication import is_taken
from walferry.inbox.processing.failures import is_event
lazy from walferry.inbox.tables import Store, Tables

type Recorded = Literal["applied", "stored", "discarded"] | None

IS_DISCARDED: Final = f"""(
    SELECT marker.taken_at >= t.taken_at FROM {{taken}} AS marker
    WHERE marker.consumer = t.consumer
        AND marker.event_id = '{states.DISCARDED}' || t.event_id
)"""
"""Whether the id in the row ``t`` stands for a discard; null if it has no marker.

A discard stores the id and its marker with one time. So an id that is newer than its
marker was pruned, and its event was then applied.
"""

_AT_ONCE: Final = 1000


def _with_outcomes(ids: str) -> str:
    """Return a query for ``id`` and ``outcome``, given a FROM item with the ids.

    A prune can remove a discarded id before its marker, and the event may then have
    been stored anew. The inbox's own rows are no events. Subqueries, because a join
    could scan the table for each batch.
    """
    return f"""
    SELECT id, CASE
        WHEN id = '{PAUSED_UNTIL}' OR starts_with(id, '{states.DISCARDED}')
            OR starts_with(id, '{LOSS_PREFIX}') THEN NULL
        ELSE coalesce((
            SELECT CASE WHEN {IS_DISCARDED} THEN 'discarded' ELSE 'applied' END
            FROM {{taken}} AS t WHERE consumer = $1 AND event_id = id
        ), (
            SELECT CASE WHEN {states.is_stored("f")} THEN 'stored' END
            FROM {{failed}} AS f WHERE {is_event("id")} ORDER BY event_id
        ), (
            SELECT 'discarded' FROM {{taken}}
            WHERE consumer = $1 AND event_id = '{states.DISCARDED}' || id
        ))
    END AS outcome
    FROM {ids} AS ids (id)"""


OF_ARRAY: Final = _with_outcomes("unnest(CAST($2 AS text[]))")
"""Selects each ``id`` of the array ``$2``, and its ``outcome`` for consumer ``$1``."""
# Postgres would plan the other anew at each call, as it cannot know an array's length.
_OF_ONE: Final = _with_outcomes("(SELECT CAST($2 AS text))")


def of_one(store: Store, event_id: object) -> Steps[Recorded]:
    """Return an event's outcome, also from a test's SQLite database."""
    if not isinstance(event_id, str | UUID):
        raise UsageError(
            "outcome() needs an event's id as text or a UUID, such as emit() returns,"
            f" not {type(event_id).__name__}"
        )
    require_storable_id(event_id)
    if (yield from is_sqlite()):
        yield from sqlite.create(sqlite.inbox_statement(store.tables.taken))
        has_id = yield from is_taken(store, Arrival(str(event_id), Message()))
        return "applied" if has_id else None
    rows = yield Query(store.sql(_OF_ONE), (store.consumer, str(event_id)))
    outcome: Recorded = rows[0][1]
    return outcome


def of_each(
    tables: Tables, consumer: str, ids: Sequence[str]
) -> Steps[dict[str, Recorded]]:
    """Return the outcome of each id."""
    sql, found = OF_ARRAY.format(**tables._asdict()), dict[str, Recorded]()
    for some in batches(ids):
        found.update((yield Query(sql, (consumer, some))))
    return found


def batches(ids: Sequence[str]) -> Iterator[list[str]]:
    """Split ids into arrays that each make a short statement."""
    return map(list, batched(ids, _AT_ONCE, strict=False))
