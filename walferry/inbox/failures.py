"""Counts the failures of a message, then parks it so that the consumer can continue.

Later messages with the same key are parked too, which keeps them in order.
"""

# ruff: noqa: S608 - statements are composed from constants
from __future__ import annotations

import json
import time
from dataclasses import dataclass
from math import inf
from typing import TYPE_CHECKING, Any, Final

from walferry.connections import Query
from walferry.errors import UsageError
from walferry.inbox.message import Arrival, Message, ordering_keys, require_content
from walferry.inbox.status import ParkedEvent
from walferry.inbox.tables import FORCE_DURABLE_COMMIT
from walferry.inbox.transient import is_permanent, is_transient

if TYPE_CHECKING:
    from collections.abc import Sequence

    from walferry.connections import Rows, Steps
    from walferry.inbox.tables import Tables

PERMANENT: Final = "PermanentError: "
"""Begins the stored error of a message that only an operator retries."""

_ERROR_LENGTH: Final = 2000
_STORED_AT: Final = "walferry.stored_at"
"""A stored header with the row's creation time, as each retry moves ``failed_at``."""

_AWAITS_REDELIVERY: Final = ("walferry.awaits_redelivery", "true")
"""A marker, appended to the stored headers of a message that failed and was not
acknowledged, so that the broker will redeliver it.

Version 0.1.0 could acknowledge a message without setting ``is_parked``, so rows without
this header count as parked. Unlike a column, a header needs no migration.
"""
# Compared as text: Postgres's JSON operators reject a NUL anywhere in the document.
_ENDING: Final = json.dumps(_AWAITS_REDELIVERY) + "]"
IS_LISTED: Final = f"(is_parked OR CAST(headers AS text) NOT LIKE '%{_ENDING}')"
"""SQL condition: the broker may not redeliver this message, so the row must be kept."""

_COLUMNS: Final = "consumer, event_id, ordered_by, topic, key, value, headers"
_VALUES: Final = (
    "CAST($1 AS text), CAST($2 AS text), CAST($3 AS text), CAST($4 AS text),"
    " CAST($5 AS bytea), CAST($6 AS bytea), CAST(CAST($7 AS text) AS json)"
)
# Never record a failure for an event that has already been applied.
_IS_OPEN: Final = (
    "NOT EXISTS (SELECT FROM {taken} WHERE consumer = $1 AND event_id = $2)"
)
_COUNT: Final = f"""
INSERT INTO {{failed}} AS f ({_COLUMNS}, attempts, error, is_parked)
SELECT {_VALUES}, 1, CAST($8 AS text), CAST($9 AS int) <= 1 WHERE {_IS_OPEN}
ON CONFLICT (consumer, event_id) DO UPDATE SET
    attempts = f.attempts + 1, error = EXCLUDED.error, failed_at = now(),
    is_parked = f.is_parked OR f.attempts + 1 >= CAST($9 AS int)
RETURNING is_parked, {FORCE_DURABLE_COMMIT}
"""
_PARK: Final = f"""
INSERT INTO {{failed}} ({_COLUMNS}, attempts, is_parked)
SELECT {_VALUES}, 0, true WHERE {_IS_OPEN}
ON CONFLICT (consumer, event_id) DO UPDATE SET is_parked = true
RETURNING {FORCE_DURABLE_COMMIT}
"""
# now() is the time at which the transaction began.
_IS_TAKEN_HERE: Final = """
SELECT event_id FROM {taken}
WHERE consumer = $1 AND event_id = $2 AND taken_at = pg_catalog.now()
"""
# Returns the first parked message of each key, then the rows of the given events. The
# parked messages are locked, to wait for a retry in progress. Applied events are
# ignored: a consumer can park an event that another consumer has just applied.
_BLOCKING_EVENTS: Final = f"""
WITH heads AS MATERIALIZED (
    SELECT given.key, number FROM unnest(CAST($3 AS text[])) AS given (key), LATERAL (
        SELECT number FROM {{failed}} AS f
        WHERE consumer = $1 AND ordered_by = given.key AND {IS_LISTED} AND NOT EXISTS (
            SELECT FROM {{taken}} AS t WHERE t.consumer = $1 AND t.event_id = f.event_id
        )
        ORDER BY number LIMIT 1 FOR UPDATE OF f
    ) AS head
)
SELECT key, number, NULL FROM heads
UNION ALL
SELECT event_id, number, is_parked FROM {{failed}}
WHERE consumer = $1 AND event_id = ANY (CAST($2 AS text[]))
"""
_MESSAGE: Final = (
    "event_id, attempts, error, ordered_by, topic, key, value, CAST(headers AS text)"
)
# List the keys round-robin, least recently failed first, so that one key with many
# messages cannot use up the limit.
_LIST: Final = f"""
SELECT {_MESSAGE} FROM {{failed}} WHERE consumer = $1 AND event_id IN (
    SELECT event_id FROM {{failed}} WHERE consumer = $1 AND {IS_LISTED}
    WINDOW of_key AS (
        PARTITION BY
            coalesce(CASE WHEN CAST($3 AS boolean) THEN ordered_by END, event_id)
        ORDER BY number
    )
    ORDER BY row_number() OVER of_key, failed_at, number LIMIT $2
)
ORDER BY number
"""
_LIST_IDS: Final = f"""
SELECT event_id, ordered_by FROM {{failed}}
WHERE consumer = $1 AND {IS_LISTED} ORDER BY number
"""
_FIND: Final = (
    f"SELECT {_MESSAGE} FROM {{failed}} WHERE consumer = $1 AND event_id = $2"
)
_FIND_WAITING: Final = f"""
SELECT {_MESSAGE} FROM (
    SELECT * FROM {{failed}} WHERE consumer = $1 AND ordered_by = $2 AND {IS_LISTED}
    ORDER BY number LIMIT 1
) AS head WHERE attempts = 0
"""
_OF_CONSUMER: Final = f"(CAST($1 AS text) IS NULL OR consumer = $1) AND {IS_LISTED}"
_SUMMARIZE: Final = f"""
SELECT (SELECT count(*) FROM {{failed}} WHERE {_OF_CONSUMER}),
    consumer, topic, event_id, attempts, error,
    date_part('epoch', pg_catalog.now()) - least(
        date_part('epoch', failed_at),
        CAST(substring(CAST(headers AS text), '"{_STORED_AT}", "([0-9]+)"') AS float8)
    )
FROM (
    SELECT * FROM {{failed}} WHERE {_OF_CONSUMER} ORDER BY attempts = 0, number LIMIT $2
) AS oldest ORDER BY number
"""
_DISCARD: Final = f"""
WITH discarded AS (
    DELETE FROM {{failed}} WHERE consumer = $1 AND event_id = $2 AND {IS_LISTED}
    RETURNING consumer, event_id
), remembered AS (
    INSERT INTO {{taken}} (consumer, event_id) TABLE discarded ON CONFLICT DO NOTHING
)
SELECT event_id FROM discarded
"""
_RELEASE: Final = f"""
WITH released AS (
    DELETE FROM {{failed}} AS f
    WHERE consumer = $1 AND event_id = $2 AND NOT EXISTS (
        SELECT FROM {{failed}} AS earlier
        WHERE earlier.consumer = $1 AND earlier.ordered_by = ANY (CAST($3 AS text[]))
            AND {IS_LISTED} AND earlier.number < f.number
    )
    RETURNING consumer, event_id
)
INSERT INTO {{taken}} (consumer, event_id) SELECT consumer, event_id FROM released
ON CONFLICT DO NOTHING
RETURNING event_id
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class ParkedMessage(Message):
    """A message that is set aside until it is retried.

    Attributes:
        event_id: the id under which the inbox records it.
        attempts: how often it has failed; 0 if it only waits for an earlier message
            with its key.
        error: the last error.

    """

    event_id: str
    attempts: int
    error: str | None


def keys_of(arrivals: Sequence[Arrival], *, by_key: bool) -> list[str]:
    """Return the messages' ordering keys, sorted and without duplicates.

    With ``by_key``, a failed message blocks later messages that have the same ordering
    key. Without ``by_key``, nothing is blocked, so the list is empty.
    """
    if not by_key:
        return []
    return sorted(
        {key for arrival in arrivals for key in ordering_keys(arrival.message)}
    )


def describe(error: object) -> str:
    """Return the text that is stored for an error."""
    text = str(error)
    if isinstance(error, BaseException):
        text = f"{type(error).__name__}: {text}"
    if is_permanent(error):  # also a subclass, or an error that wraps one
        text = PERMANENT + text.removeprefix(PERMANENT)
    # Postgres cannot store NUL or lone surrogates.
    return text.replace("\0", "")[:_ERROR_LENGTH].encode("utf-8", "replace").decode()


def count_failure(
    tables: Tables, consumer: str, arrival: Arrival, error: object, attempts: int
) -> Steps[bool]:
    """Record a handler's failure, and return whether the message may be acknowledged.

    The message may be acknowledged if it is now parked (set aside for a later retry),
    or if it was already applied. A message is parked after at most ``attempts``
    failures. Transient errors do not count as failures.

    Roll back the handler's transaction before calling this. That transaction has stored
    the event's id in the inbox, so the event would appear to be applied. A call from
    inside that transaction raises UsageError.
    """
    if is_transient(error):
        return False
    if is_permanent(error) or isinstance(arrival.message, ParkedMessage):
        attempts = 1
    stored = _stored(consumer, arrival, _AWAITS_REDELIVERY)
    values = (*stored, describe(error), attempts)
    rows = yield Query(_COUNT.format(**tables._asdict()), values)
    if rows:
        return bool(rows[0][0])
    is_taken_here = _IS_TAKEN_HERE.format(**tables._asdict())
    if (yield Query(is_taken_here, (consumer, arrival.event_id))):
        raise UsageError(
            f"event {arrival.event_id} was taken in this transaction, and would be lost"
            " if that commits: roll it back, and call failed() in another one"
        )
    return True


def park_behind(
    tables: Tables, consumer: str, arrivals: Sequence[Arrival], *, by_key: bool
) -> Steps[list[Arrival]]:
    """Hold back the messages that must wait for an earlier, failed message.

    A message that is set aside for a later retry is called parked. With ``by_key``,
    later messages with the same ordering key are parked too, to preserve their order.

    Returns the messages in ``arrivals`` that are not parked, for the caller to apply.
    """
    ids = [arrival.event_id for arrival in arrivals]
    rows = yield Query(
        _BLOCKING_EVENTS.format(**tables._asdict()),
        (consumer, ids, keys_of(arrivals, by_key=by_key)),
    )
    heads = {key: number for key, number, is_parked in rows if is_parked is None}
    known = {name: row for name, *row in rows if row[1] is not None}
    free = []
    for arrival in arrivals:
        number, is_parked = known.get(arrival.event_id, (inf, False))
        if is_parked:
            continue
        if any(heads.get(key, inf) < number for key in ordering_keys(arrival.message)):
            park = _PARK.format(**tables._asdict())
            yield Query(park, _stored(consumer, arrival))
        else:
            free.append(arrival)
    return free


def release(
    tables: Tables, consumer: str, arrival: Arrival, *, by_key: bool
) -> Steps[bool]:
    """Claim a failed message for a retry; return whether the caller should apply it.

    This removes the message from the table of failures and stores its id in the inbox.
    Returns False if the message was already applied. With ``by_key``, also returns
    False if that table still holds an earlier message with the same key.
    """
    values = (consumer, arrival.event_id, keys_of([arrival], by_key=by_key))
    return bool((yield Query(_RELEASE.format(**tables._asdict()), values)))


def list_parked(
    tables: Tables, consumer: str, limit: int, *, by_key: bool
) -> Steps[list[ParkedMessage]]:
    """Return up to ``limit`` messages that were set aside for a retry, oldest first."""
    rows = yield Query(_LIST.format(**tables._asdict()), (consumer, limit, by_key))
    return [_parked(*row) for row in rows]


def parked_ids(tables: Tables, consumer: str) -> Steps[Rows]:
    """Return the id and ordering key of every parked message, oldest first."""
    return (yield Query(_LIST_IDS.format(**tables._asdict()), (consumer,)))


def find(tables: Tables, consumer: str, event_id: str) -> Steps[ParkedMessage | None]:
    """Load a parked message by id; None if it has since been applied."""
    rows = yield Query(_FIND.format(**tables._asdict()), (consumer, event_id))
    return _parked(*rows[0]) if rows else None


def find_waiting(
    tables: Tables, consumer: str, key: str | None
) -> Steps[ParkedMessage | None]:
    """Load a key's first parked message, unless that message has failed itself."""
    rows = yield Query(_FIND_WAITING.format(**tables._asdict()), (consumer, key))
    return _parked(*rows[0]) if rows else None


def summarize(
    tables: Tables, consumer: str | None, limit: int
) -> Steps[tuple[int, list[ParkedEvent]]]:
    """Count the parked messages of one or all consumers, and describe the oldest.

    Within ``limit``, those that have failed go before those that only wait.
    """
    rows = yield Query(_SUMMARIZE.format(**tables._asdict()), (consumer, limit))
    return rows[0][0] if rows else 0, [ParkedEvent(*row[1:]) for row in rows]


def discard(tables: Tables, consumer: str, event_id: str) -> Steps[bool]:
    """Delete a parked message and store its id; return whether there was one."""
    sql = _DISCARD.format(**tables._asdict())
    return bool((yield Query(sql, (consumer, event_id))))


def _stored(
    consumer: str, arrival: Arrival, *marks: tuple[str, str]
) -> tuple[object, ...]:
    message = arrival.message
    require_content(message)
    headers = [
        (name, None if value is None else value.decode("utf-8", "surrogateescape"))
        for name, value in message.headers
    ]
    return (
        consumer,
        arrival.event_id,
        message.ordered_by,
        message.topic,
        message.key,
        message.value,
        json.dumps([*headers, (_STORED_AT, f"{time.time():.0f}"), *marks]),
    )


def _parked(*row: Any) -> ParkedMessage:
    event_id, attempts, error, ordered_by, topic, key, value, headers = row
    return ParkedMessage(
        event_id=event_id,
        attempts=attempts,
        error=error,
        ordered_by=ordered_by,
        topic=topic,
        key=None if key is None else bytes(key),
        value=None if value is None else bytes(value),
        headers=tuple(
            (name, None if text is None else text.encode("utf-8", "surrogateescape"))
            for name, text in json.loads(headers)
            if (name, text) != _AWAITS_REDELIVERY and name != _STORED_AT
        ),
        place="parked",
    )
