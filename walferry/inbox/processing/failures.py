"""Counts the failures of a message, and stores it so that the consumer can continue.

Later messages with the same key are stored too, which keeps them in order. ``by_key``
says whether they also wait for a parked message. Without it, a key's retrying rows are
always its last ones, so one row tells whether the next must wait.

To avoid deadlocks, whatever locks several stored rows does so by key, and then by age.
"""

# ruff: noqa: S608 - statements are composed from constants

import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from math import inf
from typing import Any, Final, NamedTuple

from walferry.connections import Query, Rows, Steps
from walferry.errors import UsageError
from walferry.inbox import states
from walferry.inbox.message import Arrival, Message, ordering_keys, require_content
from walferry.inbox.processing.transient import is_permanent, is_transient
from walferry.inbox.tables import FORCE_DURABLE_COMMIT, Store


def is_event(parameter: str) -> str:
    """Return the condition for one row, to be followed by ``ORDER BY event_id``.

    The ordered range selects the primary key. With ``event_id = ...``, a plan that was
    cached for an empty table uses the other index, and reads all the consumer's rows.
    """
    event_id = f"CAST({parameter} AS text)"
    return f"consumer = $1 AND event_id BETWEEN {event_id} AND {event_id}"


def each_event(parameter: str, condition: str = "true", *, locks: bool = False) -> str:
    """Return a FROM list with the rows of an array of ids, as ``f``, in that order.

    With ``locks``, it leaves out the rows that another transaction has locked.
    """
    return f"""
    unnest(CAST({parameter} AS text[])) WITH ORDINALITY AS given (id, place), LATERAL (
        SELECT ctid, * FROM {{failed}} AS f WHERE {is_event("given.id")} AND {condition}
        ORDER BY event_id LIMIT 1 {"FOR UPDATE SKIP LOCKED" if locks else ""}
    ) AS f"""


MESSAGE_COLUMNS: Final = (
    "event_id, attempts, error, ordered_by, topic, key, value, CAST(headers AS text)"
)
"""What :func:`from_row` takes."""

_ERROR_LENGTH: Final = 2000
_IS_STORED: Final = states.is_stored("f")
_IS_RETRYING: Final = states.is_retrying("f")
_IS_PARKED: Final = states.is_parked("f")

_COLUMNS: Final = "consumer, event_id, ordered_by, topic, key, value, headers"
_VALUES: Final = (
    "CAST($1 AS text), CAST($2 AS text), CAST($3 AS text), CAST($4 AS text),"
    " CAST($5 AS bytea), CAST($6 AS bytea), CAST(CAST($7 AS text) AS json)"
)
# Never record a failure for an event that has already been applied.
_IS_OPEN: Final = (
    "NOT EXISTS (SELECT FROM {taken} WHERE consumer = $1 AND event_id = $2)"
)
_LAST_NUMBER: Final = """(
    SELECT coalesce(max(number), 0) FROM {failed}
    WHERE consumer = $1 AND ordered_by = CAST($3 AS text)
)"""


class _Upsert(NamedTuple):
    """Two statements that write a row, for :func:`_write`."""

    if_new: str
    in_any_case: str


def _upsert(columns: str, values: str, update: str) -> _Upsert:
    into = f"INSERT INTO {{failed}} AS f ({_COLUMNS}, {columns}"
    returning = f"RETURNING is_parked, number, {FORCE_DURABLE_COMMIT}"
    return _Upsert(
        f"""{into}) SELECT {_VALUES}, {values} WHERE {_IS_OPEN}
        ON CONFLICT DO NOTHING {returning}, number > {_LAST_NUMBER}""",
        f"""{into}, number) OVERRIDING SYSTEM VALUE
        SELECT {_VALUES}, {values}, {_LAST_NUMBER} + 1 WHERE {_IS_OPEN}
        ON CONFLICT (consumer, event_id) DO UPDATE SET {update} {returning}""",
    )


# A row that awaits redelivery can become stored, but never the reverse.
_COUNT: Final = _upsert(
    "attempts, error, is_parked",
    "1, CAST($8 AS text), CAST($9 AS int) <= 1",
    f"""attempts = f.attempts + 1, error = EXCLUDED.error, failed_at = now(),
    is_parked = {_IS_PARKED} OR f.attempts + 1 >= CAST($9 AS int),
    headers = CASE WHEN {_IS_STORED} OR NOT {states.is_retrying("EXCLUDED")}
        THEN f.headers ELSE EXCLUDED.headers END""",
)
_PARK_LATER: Final = f"""
UPDATE {{failed}} AS f SET is_parked = true
WHERE consumer = $1 AND ordered_by = $2 AND number > $3 AND {_IS_RETRYING}
"""
_STORE: Final = _upsert(
    "attempts, is_parked",
    "0, CAST($8 AS boolean)",
    f"""is_parked = f.is_parked OR EXCLUDED.is_parked,
    headers = CASE WHEN {_IS_STORED} THEN f.headers ELSE EXCLUDED.headers END""",
)
# now() is the time at which the transaction began.
_IS_TAKEN_HERE: Final = """
SELECT event_id FROM {taken}
WHERE consumer = $1 AND event_id = $2 AND taken_at = pg_catalog.now()
"""
# Returns each key's first or last stored message, then the rows of the given events.
# Applied events are ignored: a consumer can store an event that another consumer has
# just applied.
_BLOCKING_EVENTS: Final = f"""
WITH ends AS MATERIALIZED (
    SELECT given.key, number, is_parked
    FROM unnest(CAST($3 AS text[])) AS given (key), LATERAL (
        SELECT number, {_IS_PARKED} AS is_parked FROM {{failed}} AS f
        WHERE consumer = $1 AND ordered_by = given.key AND {_IS_STORED} AND NOT EXISTS (
            SELECT FROM {{taken}} AS t WHERE t.consumer = $1 AND t.event_id = f.event_id
        )
        {{first_or_last}}
    ) AS one
)
SELECT true, key, number, is_parked FROM ends
UNION ALL
SELECT false, event_id, number, is_parked OR {_IS_RETRYING} FROM {{failed}} AS f
WHERE consumer = $1 AND event_id = ANY (CAST($2 AS text[]))
"""
# The lock waits for a retry in progress.
_FIRST: Final = "ORDER BY number LIMIT 1 FOR UPDATE OF f"
# No lock: taking it before that of the key's first row could deadlock.
_LAST: Final = "ORDER BY number DESC LIMIT 1"
# Without ``by_key``, a key can have several due messages and a new one. Their handlers
# take turns by locking its first stored row, which stays first while it is locked.
_LOCK_KEYS: Final = f"""
SELECT number FROM unnest(CAST($2 AS text[])) AS given (key), LATERAL (
    SELECT number FROM {{failed}} AS f
    WHERE consumer = $1 AND ordered_by = given.key AND {_IS_STORED}
    {_FIRST}
) AS first
"""
# List the keys round-robin, least recently failed first, so that one key with many
# messages cannot use up the limit.
_LIST: Final = f"""
SELECT {MESSAGE_COLUMNS} FROM {{failed}} WHERE consumer = $1 AND event_id IN (
    SELECT event_id FROM {{failed}} AS f WHERE consumer = $1 AND {_IS_PARKED}
    WINDOW of_key AS (
        PARTITION BY
            coalesce(CASE WHEN CAST($3 AS boolean) THEN ordered_by END, event_id)
        ORDER BY number
    )
    ORDER BY row_number() OVER of_key, failed_at, number LIMIT $2
)
ORDER BY number
"""
_FIND: Final = f"""
SELECT {MESSAGE_COLUMNS} FROM {{failed}} WHERE {is_event("$2")} ORDER BY event_id
"""
_DELETE: Final = f"""
DELETE FROM {{failed}}
WHERE ctid = (SELECT ctid FROM {{failed}} WHERE {is_event("$2")} ORDER BY event_id)
"""
_FIND_HEADERS: Final = f"""
SELECT CAST(headers AS text) FROM {{failed}} WHERE {is_event("$2")} ORDER BY event_id
"""
# Lock the row before replacing a mark, or a concurrent update could change its ctid.
_LOCK_HEADERS: Final = _FIND_HEADERS + "FOR UPDATE"
_REPLACE_MARK: Final = f"""
UPDATE {{failed}} AS f SET headers = {states.with_other_mark("f", "$3", "$4")}
WHERE ctid = (SELECT ctid FROM {{failed}} WHERE {is_event("$2")} ORDER BY event_id)
"""
# The message that the row f must wait for under the key `own.key`, if any.
_AHEAD: Final = f"""
SELECT event_id FROM (
    SELECT earlier.event_id, {states.is_retrying("earlier")} AS is_retrying
    FROM {{failed}} AS earlier
    WHERE earlier.consumer = $1 AND earlier.ordered_by = own.key
        AND earlier.number < f.number AND {states.is_stored("earlier")}
    ORDER BY earlier.number DESC LIMIT 1
) AS previous
WHERE previous.is_retrying OR CAST($4 AS boolean)
"""
# Inserts in id order, like deduplication.py, or the two could deadlock.
_MOVE_TO_INBOX: Final = """
WITH released AS (DELETE FROM {{failed}} AS f WHERE {rows} RETURNING consumer, event_id)
INSERT INTO {{taken}} (consumer, event_id)
SELECT consumer, event_id FROM released ORDER BY event_id
ON CONFLICT DO NOTHING
RETURNING event_id
"""
_RELEASE: Final = _MOVE_TO_INBOX.format(
    rows=f"""
    ctid = (SELECT ctid FROM {{failed}} WHERE {is_event("$2")} ORDER BY event_id)
    AND NOT EXISTS (
        SELECT FROM unnest(CAST($3 AS text[])) AS own (key), LATERAL ({_AHEAD}) AS ahead
    )"""
)
# Takes pairs of id and key, as a message can have two keys.
_LOCK_EACH: Final = f"""
SELECT event_id, ({_AHEAD})
FROM unnest(CAST($2 AS text[]), CAST($3 AS text[])) AS own (id, key), LATERAL (
    SELECT event_id, number FROM {{failed}} WHERE {is_event("own.id")}
    ORDER BY event_id LIMIT 1 FOR UPDATE SKIP LOCKED
) AS f
"""
_RELEASE_EACH: Final = _MOVE_TO_INBOX.format(
    rows=f"ctid = ANY (ARRAY(SELECT f.ctid FROM {each_event('$2')}))"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class ParkedMessage(Message):
    """A message that is set aside until it is retried.

    Attributes:
        event_id: the id under which the inbox records it.
        attempts: how often it has failed; 0 if it only waits for an earlier message
            with its key.
        error: the last error.
        was_held: whether its type had no handler when it arrived; see
            :func:`~walferry.hold`.

    """

    event_id: str
    attempts: int
    error: str | None
    was_held: bool = False


def was_held(message: Message) -> bool:
    """Return whether this is a stored message that had no handler when it arrived."""
    return isinstance(message, ParkedMessage) and message.was_held


def keys_of(arrivals: Sequence[Arrival]) -> list[str]:
    """Return the messages' ordering keys, sorted and without duplicates."""
    return sorted(
        {key for arrival in arrivals for key in ordering_keys(arrival.message)}
    )


def describe(error: object) -> str:
    """Return the text that is stored for an error."""
    text = str(error)
    if isinstance(error, BaseException):
        text = f"{type(error).__name__}: {text}"
    # Postgres cannot store NUL or lone surrogates. This comes first, because removing
    # characters can uncover a mark.
    text = text.replace("\0", "")[:_ERROR_LENGTH].encode("utf-8", "replace").decode()
    if is_permanent(error):  # also a subclass, or an error that wraps one
        return states.as_permanent(text)
    return text if isinstance(error, states.Held) else states.as_text(text)


def count_failure(
    store: Store,
    arrival: Arrival,
    error: object,
    *,
    attempts: int,
    is_acknowledged: bool = False,
) -> Steps[bool]:
    """Record a handler's failure; return whether the message is now parked or applied.

    A message is parked after at most ``attempts`` failures. Transient errors do not
    count as failures. Until then the broker must redeliver it, unless
    ``is_acknowledged`` is set.

    Roll back the handler's transaction before calling this. That transaction has stored
    the event's id in the inbox, so the event would appear to be applied. A call from
    inside that transaction raises UsageError.
    """
    if is_transient(error):
        return False
    limit = 1 if is_permanent(error) else attempts
    counting = count_described(
        store, arrival, describe(error), attempts=limit, is_acknowledged=is_acknowledged
    )
    return (yield from counting)


def count_described(
    store: Store,
    arrival: Arrival,
    error: str,
    *,
    attempts: int,
    is_acknowledged: bool = False,
) -> Steps[bool]:
    """Like :func:`count_failure`, for an error in its stored form."""
    message = arrival.message
    is_stored = is_acknowledged or isinstance(message, ParkedMessage)
    stored = _values(store, arrival, awaits_redelivery=not is_stored)
    if rows := (yield from _write(store, message, _COUNT, (*stored, error, attempts))):
        [(is_parked, number, *_)] = rows
        if is_parked and store.by_key:
            later = store.consumer, message.ordered_by, number
            yield Query(store.sql(_PARK_LATER), later, has_rows=False)
        return bool(is_parked)
    if (yield Query(store.sql(_IS_TAKEN_HERE), (store.consumer, arrival.event_id))):
        raise UsageError(
            f"event {arrival.event_id} was taken in this transaction, and would be lost"
            " if that commits: roll it back, and call failed() in another one"
        )
    return True


def park_behind(store: Store, arrivals: Sequence[Arrival]) -> Steps[list[Arrival]]:
    """Store the messages that must wait for an earlier one, in that one's state.

    Returns the messages in ``arrivals`` that are not stored, for the caller to apply.
    """
    tables, consumer, by_key = store.tables, store.consumer, store.by_key
    first_or_last = _FIRST if by_key else _LAST
    rows = yield Query(
        _BLOCKING_EVENTS.format(**tables._asdict(), first_or_last=first_or_last),
        (consumer, [arrival.event_id for arrival in arrivals], keys_of(arrivals)),
    )
    blocking = {
        key: (number, is_parked)
        for is_key, key, number, is_parked in rows
        if is_key and (by_key or not is_parked)
    }
    known = {name: row for is_key, name, *row in rows if not is_key}
    free, behind = [], []
    for arrival in arrivals:
        number, is_stored = known.get(arrival.event_id, (inf, False))
        if is_stored:
            yield from _share_if_held(store, arrival.event_id)
            continue
        ahead = [blocking[key] for key in keys_of([arrival]) if key in blocking]
        if are_parked := [is_parked for other, is_parked in ahead if other < number]:
            values = _values(store, arrival, awaits_redelivery=False)
            behind.append((arrival.message, (*values, any(are_parked))))
        else:
            free.append(arrival)
    # Only a handler waits for its key, or one key's slow retries would occupy the loop.
    # Lock before storing: an instance that holds a key may wait to store the same row.
    yield from _lock_keys(store, free)
    for message, values in behind:
        yield from _write(store, message, _STORE, values)
    return free


def store_untried(store: Store, arrival: Arrival) -> Steps[None]:
    """Store a message for a retry in its key's order, unless it was applied."""
    if (yield from park_behind(store, [arrival])):
        values = _values(store, arrival, awaits_redelivery=False)
        yield from _write(store, arrival.message, _STORE, (*values, False))


def _write(
    store: Store, message: Message, upsert: _Upsert, values: tuple[Any, ...]
) -> Steps[Rows]:
    """Update a message's row, or add one behind its key's; none if it was applied.

    The sequence numbers a new row, unless it is behind the key's rows, as after they
    were copied to another database. The consumer's role can neither read nor move it.
    """
    if rows := (yield Query(store.sql(upsert.if_new), values)):
        [(*_, is_last)] = rows
        if is_last:
            return rows
        yield Query(store.sql(_DELETE), values[:2], has_rows=False)
    rows = yield Query(store.sql(upsert.in_any_case), values)
    if not isinstance(message, ParkedMessage):
        yield from _share_if_held(store, values[1])
    return rows


def _share_if_held(store: Store, event_id: str) -> Steps[None]:
    """Note that this queue or group has a held message too, and relies on its row."""
    if not (store.queue or store.group):
        return
    row = store.consumer, event_id
    for (stored,) in (yield Query(store.sql(_FIND_HEADERS), row)):
        lacking = []
        if store.queue and store.queue not in states.load_queues(stored):
            lacking.append(states.queue_marks(store.queue)[0])
        if store.group and store.group not in states.load_groups(stored, store.queue):
            lacking.append(states.group_mark(store.queue, store.group))
        if lacking and states.load_was_held(stored):
            yield Query(store.sql(_LOCK_HEADERS), row)
            marks = states.held_marks(", ".join(lacking))
            yield Query(store.sql(_REPLACE_MARK), (*row, *marks), has_rows=False)


def lock_row(store: Store, arrival: Arrival) -> Steps[bool]:
    """Lock a message's row, and return whether it has one."""
    row = store.consumer, arrival.event_id
    return bool((yield Query(store.sql(_LOCK_HEADERS), row)))


def release(store: Store, arrival: Arrival) -> Steps[bool]:
    """Claim a stored message for a retry; return whether the caller should apply it.

    This removes the message from the table of failures and stores its id in the inbox.
    Returns False if the message was already applied, or must wait for an earlier one.
    """
    yield from _lock_keys(store, [arrival])
    values = (store.consumer, arrival.event_id, keys_of([arrival]), store.by_key)
    return bool((yield Query(store.sql(_RELEASE), values)))


def release_all(store: Store, arrivals: Sequence[Arrival]) -> Steps[set[str]]:
    """Like :func:`release`, for a batch in order; return the ids to apply.

    A message need not wait for one that is released before it in the batch.
    """
    # Wait only for each key's first row. Waiting for others after that could deadlock.
    yield Query(store.sql(_LOCK_KEYS), (store.consumer, keys_of(arrivals)))
    pairs = [
        (arrival.event_id, key)
        for arrival in arrivals
        for key in ordering_keys(arrival.message) or [None]
    ]
    values = store.consumer, *map(list, zip(*pairs, strict=True)), store.by_key
    ahead = defaultdict[str, set[str | None]](set)
    for event_id, earlier in (yield Query(store.sql(_LOCK_EACH), values)):
        ahead[event_id].add(earlier)
    free: set[str | None] = {None}
    for event_id, *_ in arrivals:
        if event_id in ahead and ahead[event_id] <= free:
            free.add(event_id)
    rows = yield Query(store.sql(_RELEASE_EACH), (store.consumer, list(free - {None})))
    return {event_id for (event_id,) in rows}


def give_up(store: Store, arrival: Arrival) -> Steps[bool]:
    """Delete a held message, or leave it to other queues or groups.

    Returns whether it is gone. Its id is not recorded, so that a replay is new.
    """
    row = store.consumer, arrival.event_id
    if store.queue is not None:
        for (stored,) in (yield Query(store.sql(_LOCK_HEADERS), row)):
            own = [states.group_mark(store.queue, store.group)]
            if not states.load_groups(stored, store.queue) - {store.group}:
                if not set(states.load_queues(stored)) - {store.queue}:
                    break
                own.append(states.queue_marks(store.queue)[0])
            for mark in (one for one in own if one in stored):
                values = *row, f", {mark}", ""
                yield Query(store.sql(_REPLACE_MARK), values, has_rows=False)
            if (ignored := states.ignored_mark(store.queue, store.group)) not in stored:
                values = *row, *states.held_marks(ignored)
                yield Query(store.sql(_REPLACE_MARK), values, has_rows=False)
            return False
    yield Query(store.sql(_DELETE), row, has_rows=False)
    return True


def _lock_keys(store: Store, arrivals: Sequence[Arrival]) -> Steps[None]:
    if not store.by_key and (keys := keys_of(arrivals)):
        yield Query(store.sql(_LOCK_KEYS), (store.consumer, keys))


def list_parked(store: Store, limit: int) -> Steps[list[ParkedMessage]]:
    """Return up to ``limit`` parked messages, oldest first."""
    rows = yield Query(store.sql(_LIST), (store.consumer, limit, store.by_key))
    return [from_row(*row) for row in rows]


def find(store: Store, event_id: str) -> Steps[ParkedMessage | None]:
    """Load a stored message by id; None if it has since been applied."""
    rows = yield Query(store.sql(_FIND), (store.consumer, event_id))
    return from_row(*rows[0]) if rows else None


def from_row(*row: Any) -> ParkedMessage:
    event_id, attempts, error, ordered_by, topic, key, value, stored = row
    headers, origin = states.load_headers(stored)
    return ParkedMessage(
        event_id=event_id,
        attempts=attempts,
        error=states.load_error(error),
        ordered_by=ordered_by,
        topic=topic,
        key=None if key is None else bytes(key),
        value=None if value is None else bytes(value),
        headers=headers,
        was_held=states.load_was_held(stored),
        **origin._asdict(),
    )


def _values(
    store: Store, arrival: Arrival, *, awaits_redelivery: bool
) -> tuple[object, ...]:
    message = arrival.message
    require_content(message)
    origin = states.Origin(message.partition, message.offset, message.place)
    return (
        store.consumer,
        arrival.event_id,
        message.ordered_by,
        message.topic,
        message.key,
        message.value,
        states.dump_headers(
            *(message.headers, origin, time.time()),
            queue=store.queue,
            group=store.group,
            awaits_redelivery=awaits_redelivery,
            was_held=arrival.is_held or was_held(message),
        ),
    )
