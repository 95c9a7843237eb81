"""Tracks aggregate versions, so that events are applied in order and without gaps."""

from typing import Final

from walferry.connections import Query, Steps
from walferry.errors import UsageError, VersionMissing
lazy from walferry.inbox.tables import Store

_NEXT: Final = """
INSERT INTO {versions} AS v (consumer, aggregate, version)
SELECT CAST($1 AS text), CAST($2 AS text), CAST($3 AS bigint)
WHERE CAST($4 AS boolean) OR CAST($3 AS bigint) = 1
    OR EXISTS (SELECT FROM {versions} WHERE consumer = $1 AND aggregate = $2)
ON CONFLICT (consumer, aggregate) DO UPDATE SET version = EXCLUDED.version
WHERE v.version = EXCLUDED.version - 1
    OR (CAST($4 AS boolean) AND v.version < EXCLUDED.version)
RETURNING true
"""
_LAST: Final = """
SELECT version FROM {versions} WHERE consumer = $1 AND aggregate = $2
"""


def expect_version(
    store: Store, aggregate: str, version: int, *, skip_gap: bool
) -> Steps[bool]:
    """Check that ``version`` is an aggregate's next version, and store it if so.

    Returns True if the version was stored. Returns False if the consumer has already
    applied this version or a later one.

    Raises VersionMissing if a version was left out, as when 5 arrives after 3. With
    ``skip_gap``, version 5 is accepted instead.
    """
    if version < 1:
        raise UsageError(
            f"version {version} of {aggregate!r} would be skipped as old: versions"
            " are counted from 1. If yours start at 0, pass version + 1"
        )
    consumer = store.consumer
    values = (consumer, aggregate, version, skip_gap)
    if (yield Query(store.sql(_NEXT), values)):
        return True
    rows = yield Query(store.sql(_LAST), (consumer, aggregate))
    last = rows[0][0] if rows else 0
    if version <= last:
        return False
    raise VersionMissing(
        f"version {version} of {aggregate!r} arrived, but {consumer!r} has only applied"
        f" {last}: retry it after version {last + 1}, or pass skip_gap=True"
    )
