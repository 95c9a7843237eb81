"""The queries that count a consumer's stored messages, and find those due for a retry.

Apart from these, the lookup of a pause, applying messages and pruning, ``Inbox.run()``
does no database work.
"""

# ruff: noqa: S608 - statements are composed from constants

import json
import logging
from collections.abc import Collection
from typing import Final, NamedTuple

from walferry.connections import Query
from walferry.inbox.operating import pausing, stored_messages
from walferry.inbox.processing import handlers
from walferry.inbox.stored import failures, states
from walferry.transactions import committed
lazy from walferry.connections import Rows, Steps
lazy from walferry.inbox.message import Arrival
lazy from walferry.inbox.processing.single import Processor
lazy from walferry.inbox.status import Stored
lazy from walferry.inbox.stored.failures import ParkedMessage

SUSPECTS: Final = ""
"""The key of the due messages during whose tries the process has died repeatedly.

One unfinished try is not enough: that is usually running in another instance.
"""

# After each failure of a message that has attempts left; the last one repeats. They are
# short at first, because an event often fails only until another one is applied.
_PAUSES_S: Final = (2.0, 4.0, 4.0, 4.0, 10.0)
_MAX_PAUSE_S: Final = 300.0
_log: Final = logging.getLogger("walferry.inbox")
_IS_RETRYING: Final = states.is_retrying("f")
_UNFINISHED: Final = states.unfinished_tries("f")
_MAX_UNFINISHED: Final = 3
_IS_PARKED_ITSELF: Final = f"(attempts > 0 AND NOT {_IS_RETRYING})"
# The next try may kill the process again, so a restart does not shorten this pause. It
# does end, because the deaths may have had another cause.
_PAUSE_AFTER_DEATH_S: Final = f"""CASE
    WHEN {_IS_PARKED_ITSELF} THEN least(4 ^ ({_UNFINISHED} - 1), 86400) ELSE 1
END"""
# True or null. For EXISTS, Postgres may read the whole inbox into a hash table.
_IS_TAKEN: Final = (
    "(SELECT true FROM {taken} WHERE consumer = $1 AND event_id = f.event_id)"
)
# A parked message's pause begins at 2 s and doubles with each failure. A row whose
# event another consumer has applied is due too, which removes it.
_IS_DUE: Final = f"""CASE
    WHEN {states.is_requested("f")} THEN true
    WHEN {_UNFINISHED} > 0
    THEN failed_at <= pg_catalog.now() - interval '1 s' * {_PAUSE_AFTER_DEATH_S}
    WHEN attempts = 0 THEN true
    WHEN {states.is_permanent("f")} THEN {_IS_TAKEN}
    ELSE failed_at <= pg_catalog.now() - interval '1 s' * CASE
        WHEN {_IS_RETRYING}
        THEN (CAST($2 AS float8[]))[least(attempts, {len(_PAUSES_S)})]
        ELSE least(
            2 ^ least(greatest(attempts - CAST($3 AS int) + 1, 1), 30),
            CAST($4 AS float8)
        )
    END
END"""


def _is_in_scope(first: int) -> str:
    """Return the condition of a :class:`Scope`, given its first parameter's number."""
    topics, own, any_queue, seen, types = (f"${first + n}" for n in range(5))
    return f"""(
        CAST({topics} AS text[]) IS NULL OR topic = ANY (CAST({topics} AS text[]))
        OR {states.has_mark("f", own)} OR NOT {states.has_mark("f", any_queue)}
        OR (topic, {states.type_as_json("f")}) IN (
            SELECT * FROM unnest(CAST({seen} AS text[]), CAST({types} AS text[]))
        )
    )"""


def _stays_held(first: int) -> str:
    """Return whether a try would only hold a row again, given ``held_types()``."""
    name = states.held_type("f")
    return f"""CASE
        WHEN {name} IS NULL THEN false
        WHEN ({name} = ANY (CAST(${first} AS text[]))) = CAST(${first + 1} AS boolean)
        THEN false
        ELSE {_IS_TAKEN} IS NULL
    END"""


_LIST_ALL: Final = f"""
SELECT event_id, ordered_by, {_stays_held(2)} FROM {{failed}} AS f
WHERE consumer = $1 AND {states.is_stored("f")} ORDER BY number
"""
_HELD_TYPES: Final = f"""
SELECT DISTINCT {states.held_type("f")} FROM {{failed}} AS f
WHERE consumer = $1 AND {_stays_held(2)} AND {_is_in_scope(4)} ORDER BY 1 LIMIT 100
"""
# The due messages that wait for no other. Those with attempts left go first. Those that
# may kill the process get the key SUSPECTS.
_LIST_DUE: Final = f"""
SELECT event_id, CASE WHEN unfinished > 1 THEN '{SUSPECTS}' ELSE ordered_by END FROM (
    SELECT event_id, ordered_by, attempts, failed_at, number,
        {_UNFINISHED} AS unfinished,
        {_IS_RETRYING} AS is_retrying,
        NOT {_stays_held(12)} AND {_IS_DUE} AND {_is_in_scope(7)} AS is_due,
        lag({_IS_RETRYING} OR CAST($5 AS boolean))
            OVER (PARTITION BY ordered_by ORDER BY number) AS is_behind
    FROM {{failed}} AS f WHERE consumer = $1 AND {states.is_stored("f")}
) AS stored
WHERE is_due AND (ordered_by IS NULL OR is_behind IS NOT TRUE)
ORDER BY NOT is_retrying, is_retrying AND attempts = 0, failed_at, number LIMIT $6
"""
_CLAIMED: Final = f"""number, {_IS_RETRYING},
{_UNFINISHED} > {_MAX_UNFINISHED} AND NOT {_IS_PARKED_ITSELF},
{failures.MESSAGE_COLUMNS}"""
# Restarting the pause keeps the other instances from using up another attempt. Losing
# that in a crash of Postgres is harmless, so its commit need not wait for the disk.
_CLAIM: Final = f"""
UPDATE {{failed}} AS f
SET failed_at = pg_catalog.now(), error = {states.error_during_try("f")}
WHERE ctid = (
    SELECT ctid FROM {{failed}} AS f WHERE {failures.is_event("$5")} AND {_IS_DUE}
    ORDER BY event_id FOR UPDATE SKIP LOCKED
)
RETURNING {_CLAIMED}, set_config('synchronous_commit', 'off', true)
"""
_END_TRY: Final = f"""
UPDATE {{failed}} AS f SET error = {states.error_after_try("f")}
WHERE ctid = (
    SELECT ctid FROM {{failed}} AS f
    WHERE {failures.is_event("$2")} AND {_UNFINISHED} > 0
    ORDER BY event_id FOR UPDATE SKIP LOCKED
)
RETURNING set_config('synchronous_commit', 'off', true)
"""
# This counts no try. If that kills the process, the message is claimed after the start.
_FIND_NEXT: Final = f"""
SELECT {_CLAIMED}, NULL FROM (
    SELECT * FROM {{failed}} AS f
    WHERE consumer = $1 AND ordered_by = $2 AND number > $3 AND {states.is_stored("f")}
    ORDER BY number LIMIT 1
) AS f WHERE attempts = 0 AND {_is_in_scope(4)}
"""


def _pauses_s(delay_s: float | None) -> list[float]:
    """Return the pauses after a message's first failures; the last one repeats."""
    return [pause_s if delay_s is None else float(delay_s) for pause_s in _PAUSES_S]


def time_to_park_s(attempts: int, delay_s: float | None) -> float:
    """Return how long a message that always fails takes to use up its attempts."""
    pauses, count = _pauses_s(delay_s), max(attempts - 1, 0)
    return sum(pauses[:count]) + pauses[-1] * max(count - len(pauses), 0)


class Scope(NamedTuple):
    """The stored messages that a consumer has the handlers for.

    Attributes:
        topics: includes those of these topics; None for all.
        queue: also includes those of this queue or stream.
        received: for a queue that may have any topic, the pairs of topic and type that
            it has delivered. Includes such messages, and those that name no queue.

    """

    topics: Collection[str] | None = None
    queue: str = ""
    received: Collection[tuple[str, str | None]] | None = None

    def parameters(self) -> tuple[object, ...]:
        own, any_queue = states.queue_marks(self.queue)
        received = [pair for pair in self.received or () if pair[0]]
        return (
            None if self.topics is None else list(self.topics),
            own if self.queue else None,
            None if self.received is None else any_queue,
            [topic for topic, _ in received],
            [json.dumps(name) for _, name in received],
        )


class Row(NamedTuple):
    """A stored message, its place among the others, and if it has attempts left.

    With ``is_fatal``, so many tries have not ended that it must be parked instead.
    """

    number: int
    is_retrying: bool
    message: ParkedMessage
    is_fatal: bool = False


class StoredMessages:
    """Each coroutine is one transaction, and may run in any thread."""

    def __init__(self, processor: Processor, delay_s: float | None = None) -> None:
        self._processor = processor
        self._pauses_s = _pauses_s(delay_s)
        self._max_pause_s = _MAX_PAUSE_S
        self._scope = Scope()

    def select(self, scope: Scope, max_pause_s: float) -> None:
        """Say which messages count as due from now on."""
        self._scope, self._max_pause_s = scope, min(max_pause_s, _MAX_PAUSE_S)

    async def survey(self) -> Stored:
        processor = self._processor
        return await committed(
            processor.database, stored_messages.survey(processor.store)
        )

    async def pause_left_s(self) -> float:
        store = self._processor.store
        reading = pausing.left_s(store.tables, store.consumer)
        return await committed(self._processor.database, reading)

    async def count_waiting(self, patience_s: float) -> dict[str, int]:
        counting = stored_messages.count_waiting(self._processor.store, patience_s)
        return await committed(self._processor.database, counting)

    async def list_due(self, limit: int) -> list[tuple[str, str | None]]:
        """Return the due ids with their keys. This reads all stored messages."""
        by_key, scope = self._processor.store.by_key, self._scope.parameters()
        held = handlers.held_types(self._processor.handler)
        rows = await self._run(_LIST_DUE, *self._due(), by_key, limit, *scope, *held)
        await self._report_held()
        return [(event_id, key) for event_id, key in rows]

    async def list_all(self) -> Rows:
        """Return each id, its key, and whether it would stay held; oldest first."""
        rows = await self._run(_LIST_ALL, *handlers.held_types(self._processor.handler))
        await self._report_held()
        return rows

    async def _report_held(self) -> None:
        """Log once what was held before the start, as no try will."""
        processor = self._processor
        held = handlers.held_types(processor.handler)
        if any(held) and processor.totals.is_first("restart", processor.store.queue):
            rows = await self._run(_HELD_TYPES, *held, *self._scope.parameters())
            processor.log_held([name for (name,) in rows])

    async def claim(self, event_id: str) -> Row | None:
        """Return a message that is still due, unless another instance is trying it."""
        return _first(await self._run(_CLAIM, *self._due(), event_id))

    async def end_try(self, event_id: str) -> None:
        """Note that a claim has ended without applying its message or counting it."""
        await self._run(_END_TRY, event_id)

    async def park_fatal(self, arrival: Arrival) -> None:
        processor, error = self._processor, states.unfinished_error(_MAX_UNFINISHED)
        count = failures.count_failure(processor.store, arrival, error, attempts=1)
        await committed(processor.database, count)
        names = processor.consumer, arrival.event_id
        _log.error("consumer %r parked event %r: %s", *names, error)

    async def find_next(self, applied: Row) -> Row | None:
        """Return the message that has waited behind this one."""
        place = applied.message.ordered_by, applied.number
        return _first(await self._run(_FIND_NEXT, *place, *self._scope.parameters()))

    async def count_failure(self, arrival: Arrival, error: Exception) -> None:
        """Count an error against a message, even a transient one."""
        count = self._processor.failure_count(arrival, failures.describe(error))
        await committed(self._processor.database, count)

    def _due(self) -> tuple[object, ...]:
        return self._pauses_s, self._processor.attempts, self._max_pause_s

    async def _run(self, sql: str, *values: object) -> Rows:
        store = self._processor.store
        query = Query(store.sql(sql), (store.consumer, *values))
        return await committed(self._processor.database, _rows(query))


def _rows(query: Query) -> Steps[Rows]:
    return (yield query)


def _first(rows: Rows) -> Row | None:
    for number, is_retrying, is_fatal, *message, _ in rows:
        return Row(number, is_retrying, failures.from_row(*message), is_fatal)
    return None
