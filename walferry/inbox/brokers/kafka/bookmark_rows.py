"""How bookmarks are stored: in the table of offsets, under one reserved name.

Rows under the inbox's own name would make it an ``OffsetInbox`` for ``cdc audit`` and
``cdc trace``. So the column ``topic`` has the inbox, the group and the topic as a JSON
array. ``epoch`` has the bookmark's number, and ``last_id`` its other fields.
"""

# ruff: noqa: S608 - statements are composed from constants

import json
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from walferry.connections import Query, Rows, Steps
from walferry.inbox.brokers.kafka.bookmarks import Bookmark
from walferry.inbox.operating import recorded_losses
from walferry.inbox.operating.loss import Loss
from walferry.inbox.tables import BOOKMARKS, FORCE_DURABLE_COMMIT, Store

_MAY_WRITE: Final = """
SELECT bool_and(has_table_privilege(to_regclass(CAST($1 AS text)), privilege))
FROM unnest(ARRAY['SELECT', 'INSERT', 'UPDATE']) AS privilege
"""
# An instance that has frozen in its transaction must not hold up its successor.
_BEGIN: Final = "SELECT {stamp}, set_config('lock_timeout', '1s', true)"
_COLUMNS: Final = "topic, partition, epoch, last_offset, last_id"
_READ: Final = f"""
SELECT {_COLUMNS} FROM {{offsets}}
WHERE consumer = '{BOOKMARKS}' AND topic = ANY (CAST($1 AS text[]))
"""
# In the key's order, or two instances could deadlock.
_UPSERT: Final = f"""
INSERT INTO {{offsets}} AS f (consumer, {_COLUMNS})
SELECT '{BOOKMARKS}', * FROM unnest(
    CAST($1 AS text[]), CAST($2 AS int[]), CAST($3 AS int8[]), CAST($4 AS int8[]),
    CAST($5 AS text[])
) ORDER BY 2, 3
ON CONFLICT (consumer, topic, partition) DO UPDATE
SET last_offset = EXCLUDED.last_offset,
"""
_RETURNING: Final = f"RETURNING {_COLUMNS}, {FORCE_DURABLE_COMMIT}"
_REPLACE: Final = f"""{_UPSERT}
epoch = greatest(f.epoch, EXCLUDED.epoch), last_id = EXCLUDED.last_id {_RETURNING}
"""
_STEP: Final = """CAST((f.topic, f.partition, true) IN (
    SELECT * FROM unnest(CAST($1 AS text[]), CAST($2 AS int[]), CAST($6 AS boolean[]))
) AS int)"""
_ADVANCE: Final = f"""{_UPSERT} epoch = f.epoch + {_STEP}
WHERE f.last_id = EXCLUDED.last_id AND f.epoch + {_STEP} >= EXCLUDED.epoch {_RETURNING}
"""
_HAS_LOSS: Final = f"""
consumer = '{BOOKMARKS}' AND starts_with(topic, CAST($2 AS text))
AND split_part(last_id, ' ', 3) IN ({", ".join(f"'{one}'" for one in Loss)})
"""
_CLEAR: Final = f"""
DELETE FROM {{taken}} WHERE consumer = $1 AND {recorded_losses.IS_LOSS}
RETURNING {FORCE_DURABLE_COMMIT}
"""
# One statement, so that no instance goes on before it can see the decision.
_DECIDE: Final = f"""
WITH cleared AS ({_CLEAR})
UPDATE {{offsets}} SET last_id = regexp_replace(last_id, '[^ ]+$', CAST($3 AS text))
WHERE {_HAS_LOSS} {_RETURNING}
"""


class Key(NamedTuple):
    """Identifies a bookmark."""

    inbox: str
    group: str
    topic: str
    partition: int


def are_possible(store: Store) -> Steps[bool]:
    """Return whether the table exists, and this role may use it."""
    return bool((yield Query(_MAY_WRITE, (store.tables.offsets,)))[0][0])


def begin(store: Store) -> Steps[None]:
    """Refuse a server that may lack the loop's commits, and limit waits for locks."""
    [(server, time_ms, _)] = yield Query(store.sql(_BEGIN))
    if store.server:
        store.server.require(server, time_ms)


def read(store: Store, keys: Collection[Key]) -> Steps[dict[Key, Bookmark]]:
    """Return these bookmarks, as far as they exist, and the others of their topics."""
    return _loaded((yield Query(store.sql(_READ), ([*{_name(one) for one in keys}],))))


def replace(store: Store, rows: Mapping[Key, Bookmark]) -> Steps[dict[Key, Bookmark]]:
    """Store bookmarks, and return them as stored: a number never decreases."""
    return _write(store, _REPLACE, rows)


def advance(
    store: Store, rows: Mapping[Key, Bookmark], counting: Collection[Key]
) -> Steps[dict[Key, Bookmark]]:
    """Store new offsets, count up those in ``counting``, and return all as stored.

    It leaves out a row that has another origin or state by now, or an older number.
    """
    successors = {
        key: row._replace(number=row.number + (key in counting))
        for key, row in rows.items()
    }
    return _write(store, _ADVANCE, successors, [key in counting for key in rows])


def decide(store: Store, decision: str) -> Steps[dict[Key, Bookmark]]:
    """End the consumer's wait; return the bookmarks that the decision applies to."""
    if not (yield from are_possible(store)):
        yield Query(store.sql(_CLEAR), (store.consumer,))
        return {}
    prefix = json.dumps([store.consumer]).removesuffix("]") + ","
    values = store.consumer, prefix, decision
    return _loaded((yield Query(store.sql(_DECIDE), values)))


def _write(
    store: Store, sql: str, rows: Mapping[Key, Bookmark], *further: object
) -> Steps[dict[Key, Bookmark]]:
    if not rows:
        return {}
    values = (
        [_name(key) for key in rows],
        [key.partition for key in rows],
        [row.number for row in rows.values()],
        [row.offset for row in rows.values()],
        [f"{row.origin} {row.since} {row.state}".strip() for row in rows.values()],
        *further,
    )
    return _loaded((yield Query(store.sql(sql), values)))


def _name(key: Key) -> str:
    return json.dumps(key[:3])


def _loaded(rows: Rows) -> dict[Key, Bookmark]:
    found = {}
    for name, partition, number, offset, text, *_ in rows:
        inbox, group, topic = json.loads(name)[:3]
        origin, since, *state = text.split()
        row = Bookmark(origin, number, int(since), offset, *state[:1])
        found[Key(inbox, group, topic, partition)] = row
    return found
