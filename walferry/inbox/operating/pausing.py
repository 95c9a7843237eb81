"""How an operator's pause is stored: as one of the consumer's ids, dated its deadline.

Every role that consumes or audits can already read that table, so a pause needs no
migration. Resuming moves the deadline to now, which tells an audit that the consumer
may still be catching up. Pruning removes the row like any old id, and so never before
the deadline.
"""

# ruff: noqa: S608 - statements are composed from constants

from math import inf
from typing import Final

from walferry.connections import Query, Steps
from walferry.inbox.tables import FORCE_DURABLE_COMMIT, Tables

PAUSED_UNTIL: Final = "walferry-paused-until"
LONGEST_S: Final = 86_400
"""The alert rules remember the deadline of a stopped consumer for this long."""
NOTICE_S: Final = 5
"""From this long after a pause was stored, no handler starts."""

_IS_MARKER: Final = f"consumer = $1 AND event_id = '{PAUSED_UNTIL}'"
_PAUSE: Final = f"""
INSERT INTO {{taken}} (consumer, event_id, taken_at)
VALUES ($1, '{PAUSED_UNTIL}', pg_catalog.now() + interval '1 s' * CAST($2 AS float8))
ON CONFLICT (consumer, event_id) DO UPDATE SET taken_at = EXCLUDED.taken_at
RETURNING date_part('epoch', taken_at), {FORCE_DURABLE_COMMIT}
"""
_RESUME: Final = f"""
UPDATE {{taken}} SET taken_at = pg_catalog.now()
WHERE {_IS_MARKER} AND taken_at > pg_catalog.now() RETURNING {FORCE_DURABLE_COMMIT}
"""
_LEFT: Final = f"""
SELECT date_part('epoch', taken_at - pg_catalog.now()) FROM {{taken}} WHERE {_IS_MARKER}
"""


def pause(tables: Tables, consumer: str, seconds: float) -> Steps[float]:
    """Begin a pause, or replace its deadline; return that as Unix time."""
    [(until, _)] = yield Query(_PAUSE.format(taken=tables.taken), (consumer, seconds))
    return float(until)


def resume(tables: Tables, consumer: str) -> Steps[bool]:
    """End a pause; return whether there was one."""
    return bool((yield Query(_RESUME.format(taken=tables.taken), (consumer,))))


def left_s(tables: Tables, consumer: str) -> Steps[float]:
    """Return the time to the deadline, by the database's clock; negative after it."""
    rows = yield Query(_LEFT.format(taken=tables.taken), (consumer,))
    return float(rows[0][0]) if rows else -inf
