"""Deletes the ids of chosen events, so that each is applied again if it returns.

That undoes no effect, and ``expect_version()`` still refuses the event's version.
"""

# ruff: noqa: S608 - statements are composed from constants

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from walferry.connections import Query, Steps
from walferry.inbox import states
from walferry.inbox.operating.loss import MARKER
from walferry.inbox.operating.pausing import PAUSED_UNTIL
from walferry.inbox.tables import FORCE_DURABLE_COMMIT, Tables

_AT_ONCE: Final = 1000
# A discard stores the id and its marker with one time. A prune can remove either first,
# and the event may then have been applied or stored anew. The inbox's own rows are no
# events. Subqueries, because a join could scan the table for each batch.
_GIVEN: Final = f"""
WITH given AS (
    SELECT id, CASE
        WHEN id = '{PAUSED_UNTIL}' OR starts_with(id, '{states.DISCARDED}')
            OR starts_with(id, '{MARKER}') THEN 'unknown'
        WHEN discarded_at >= taken_at THEN 'discarded'
        WHEN taken_at IS NOT NULL THEN 'applied'
        WHEN (
            SELECT {states.is_stored("f")} FROM {{failed}} AS f
            WHERE consumer = $1 AND event_id = id
        ) THEN 'stored'
        WHEN discarded_at IS NOT NULL THEN 'discarded'
        ELSE 'unknown'
    END AS kind
    FROM (
        SELECT id,
            (SELECT taken_at FROM {{taken}} WHERE consumer = $1 AND event_id = id),
            (
                SELECT taken_at AS discarded_at FROM {{taken}}
                WHERE consumer = $1 AND event_id = '{states.DISCARDED}' || id
            )
        FROM unnest(CAST($2 AS text[])) AS ids (id) OFFSET 0
    ) AS found
)"""
_COUNT: Final = f"{_GIVEN} SELECT kind, count(*) FROM given GROUP BY kind"
_FORGET: Final = f"""{_GIVEN}, going AS (
    SELECT id FROM given
    WHERE kind = 'applied' OR kind = 'discarded' AND CAST($3 AS boolean)
), forgotten AS (
    DELETE FROM {{taken}} WHERE consumer = $1 AND event_id = ANY (ARRAY(
        TABLE going UNION ALL SELECT '{states.DISCARDED}' || id FROM going
    ))
    RETURNING {FORCE_DURABLE_COMMIT}
), stale AS (
    -- Stored by one instance while another applied it: it would be retried at once.
    DELETE FROM {{failed}} WHERE consumer = $1 AND event_id = ANY (ARRAY(TABLE going))
)
SELECT kind, count(*) FROM given GROUP BY kind
"""


class Counts(NamedTuple):
    """What an inbox has of some ids. A stored event has not been applied yet."""

    applied: int = 0
    discarded: int = 0
    stored: int = 0
    unknown: int = 0


def count(tables: Tables, consumer: str, ids: Sequence[str]) -> Steps[Counts]:
    """Classify distinct ids, and change nothing."""
    sql = _COUNT.format(**tables._asdict())
    return _added(Query(sql, (consumer, some)) for some in _batches(ids))


def forget(
    tables: Tables, consumer: str, ids: Sequence[str], *, with_discarded: bool
) -> Steps[Counts]:
    """Delete distinct ids of applied events, in batches; return what they all were."""
    sql = _FORGET.format(**tables._asdict())
    return _added(
        Query(sql, (consumer, some, with_discarded)) for some in _batches(ids)
    )


def _batches(ids: Sequence[str]) -> Iterator[list[str]]:
    for start in range(0, len(ids), _AT_ONCE):
        yield list(ids[start : start + _AT_ONCE])


def _added(queries: Iterator[Query]) -> Steps[Counts]:
    totals = Counts()._asdict()
    for query in queries:
        for kind, number in (yield query):
            totals[kind] += number
    return Counts(**totals)
