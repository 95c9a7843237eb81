"""The queries that count a consumer's stored messages, and find those due for a retry.

Apart from these, the lookup of a pause, applying messages and pruning, ``Inbox.run()``
does no database work.
"""

# ruff: noqa: S608 - statements are composed from constants

import json
import logging
from collections.abc import Collection, Sequence
from typing import Any, Final, NamedTuple

from walferry.connections import Query, Rows, Steps
from walferry.inbox import states
from walferry.inbox.operating import pausing, stored_messages
from walferry.inbox.processing import failures, handlers
from walferry.inbox.processing.deduplication import require_server
from walferry.transactions import committed
lazy from walferry.inbox.message import Arrival
lazy from walferry.inbox.processing.failures import ParkedMessage
lazy from walferry.inbox.processing.single import Processor
lazy from walferry.inbox.status import Stored
lazy from walferry.inbox.tables import Store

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
# A held row has an attempt, but no handler has seen it.
_HAS_NOT_FAILED: Final = f"(attempts = 0 OR {states.is_held('f')})"
_IS_UNTRIED: Final = f"({_HAS_NOT_FAILED} AND {_UNFINISHED} = 0)"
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
# event another consumer has applied is due too, which removes it. A requested
# row with one unfinished try is usually running in another instance, so it waits.
_IS_DUE: Final = f"""CASE
    WHEN {states.is_requested("f")} AND {_UNFINISHED} <> 1 THEN true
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
# Each try restarts a row's pause, so trying one that this queue or group has left to
# others could keep it from ever being due for them. A replay makes it a holder again.
_IS_LEFT: Final = f"""(
    {states.has_mark("f", "$14")} AND NOT {states.has_mark("f", "$15")}
    AND {states.is_requested("f")} IS NOT TRUE
)"""
# The due messages that wait for no other. Those with attempts left go first. Those that
# may kill the process get the key SUSPECTS.
_LIST_DUE: Final = f"""
SELECT event_id, CASE WHEN unfinished > 1 THEN '{SUSPECTS}' ELSE ordered_by END,
    has_not_failed AND unfinished = 0
FROM (
    SELECT event_id, ordered_by, attempts, failed_at, number,
        {_UNFINISHED} AS unfinished, {_HAS_NOT_FAILED} AS has_not_failed,
        {_IS_RETRYING} AS is_retrying,
        NOT {_stays_held(12)} AND {_IS_DUE} AND {_is_in_scope(7)}
            AND NOT {_IS_LEFT} AS is_due,
        lag({_IS_RETRYING} OR CAST($5 AS boolean))
            OVER (PARTITION BY ordered_by ORDER BY number) AS is_behind
    FROM {{failed}} AS f WHERE consumer = $1 AND {states.is_stored("f")}
) AS stored
WHERE is_due AND (ordered_by IS NULL OR is_behind IS NOT TRUE)
ORDER BY NOT is_retrying, is_retrying AND attempts = 0, failed_at, number LIMIT $6
"""
_ROW: Final = f"""number, {_IS_RETRYING},
{_UNFINISHED} > {_MAX_UNFINISHED} AND NOT {_IS_PARKED_ITSELF}, {_IS_UNTRIED},
{failures.MESSAGE_COLUMNS}"""
# Losing a claim in a crash of Postgres is harmless, so it need not wait for the disk.
_NOT_DURABLY: Final = "set_config('synchronous_commit', 'off', true)"
# Restarting the pause keeps the other instances from using up another attempt.
_CLAIM: Final = f"""
UPDATE {{failed}} AS f
SET failed_at = pg_catalog.now(), error = {states.error_during_try("f")}
WHERE ctid = (
    SELECT ctid FROM {{failed}} AS f WHERE {failures.is_event("$5")} AND {_IS_DUE}
    ORDER BY event_id FOR UPDATE SKIP LOCKED
)
RETURNING {_ROW}, {_NOT_DURABLY}
"""
# This restarts no pause, so that the rows of a batch that fails keep their place.
_CLAIM_UNTRIED: Final = f"""
UPDATE {{failed}} AS f SET error = {states.error_during_try("f")}
WHERE ctid = ANY (ARRAY(
    SELECT f.ctid FROM {failures.each_event("$2", _IS_UNTRIED, locks=True)}
))
RETURNING event_id, {_NOT_DURABLY}
"""
_END_TRIES: Final = f"""
UPDATE {{failed}} AS f SET error = {states.error_after_try("f")}
WHERE ctid = ANY (ARRAY(
    SELECT f.ctid FROM {failures.each_event("$2", f"{_UNFINISHED} > 0", locks=True)}
))
RETURNING {_NOT_DURABLY}
"""
_FIND_UNTRIED: Final = f"""
SELECT {_ROW}, place - 1 FROM {failures.each_event("$2", _IS_UNTRIED)}
"""


def _next(key: str, number: str) -> str:
    """Return a FROM clause with the row that has only waited behind the given one."""
    return f"""(
        SELECT * FROM {{failed}} AS f WHERE consumer = $1 AND ordered_by = {key}
            AND number > {number} AND {states.is_stored("f")}
        ORDER BY number LIMIT 1
    ) AS f WHERE f.attempts = 0 AND {_is_in_scope(4)}"""


# This counts no try. If that kills the process, the message is claimed after the start.
_FIND_NEXT: Final = f"SELECT {_ROW}, NULL FROM {_next('$2', '$3')}"
# Postgres runs only as much of the recursion as the limit needs. Given a range instead,
# it may sort all of a key's rows for each batch.
_FIND_FOLLOWERS: Final = f"""
SELECT {_ROW}, place - 1
FROM unnest(CAST($2 AS text[]), CAST($3 AS int8[]))
    WITH ORDINALITY AS given (of_key, after, place),
LATERAL (
    WITH RECURSIVE chain AS (
        SELECT * FROM {_next("given.of_key", "given.after")}
        UNION ALL
        SELECT f.* FROM (SELECT number FROM chain) AS last,
            LATERAL {_next("given.of_key", "last.number")}
    )
    TABLE chain
) AS f LIMIT $9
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


class Due(NamedTuple):
    """A message that a scan has found, its ordering key, and if it may be batched."""

    event_id: str
    key: str | None
    is_untried: bool = False


class Row(NamedTuple):
    """A stored message, its place among the others, and if it has attempts left.

    With ``is_fatal``, so many tries have not ended that it must be parked instead.
    With ``is_untried``, it has only waited, behind another message or for a handler.
    """

    number: int
    is_retrying: bool
    message: ParkedMessage
    is_fatal: bool = False
    is_untried: bool = False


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

    async def list_due(self, limit: int) -> list[Due]:
        """Return the messages that are due. This reads all stored messages."""
        store, scope = self._processor.store, self._scope.parameters()
        held = handlers.held_types(self._processor.handler)
        values = *self._due(), store.by_key, limit, *scope, *held, *_marks_of(store)
        rows = await self._run(_LIST_DUE, *values)
        await self._report_held()
        return [Due(*row) for row in rows]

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

    async def claim_untried(self, ids: list[str]) -> set[str]:
        """Claim the messages of a batch, except those that another instance has tried.

        If the process dies, each has one unfinished try, and so is next tried alone.
        """
        return {event_id for event_id, _ in await self._run(_CLAIM_UNTRIED, ids)}

    async def end_tries(self, ids: list[str]) -> None:
        """Note that claims have ended without applying or counting their messages."""
        if ids:
            await self._run(_END_TRIES, ids)

    async def park_fatal(self, arrival: Arrival) -> None:
        processor, error = self._processor, states.unfinished_error(_MAX_UNFINISHED)
        count = failures.count_described(processor.store, arrival, error, attempts=1)
        await committed(processor.database, _on_own_server(processor.store, count))
        names = processor.consumer, arrival.event_id
        _log.error("consumer %r parked event %r: %s", *names, error)

    async def find_next(self, applied: Row) -> Row | None:
        """Return the message that has waited behind this one."""
        place = applied.message.ordered_by, applied.number
        return _first(await self._run(_FIND_NEXT, *place, *self._scope.parameters()))

    async def find_untried(self, ids: list[str]) -> list[tuple[int, Row]]:
        """Return the messages that are still untried, each with its id's index."""
        return _loaded(await self._run(_FIND_UNTRIED, ids))

    async def find_followers(
        self, applied: Sequence[Row], limit: int
    ) -> list[tuple[int, Row]]:
        """Return the messages that have waited behind these, each with that index."""
        keys = [row.message.ordered_by for row in applied]
        values = keys, [row.number for row in applied], *self._scope.parameters()
        return _loaded(await self._run(_FIND_FOLLOWERS, *values, limit))

    async def count_failure(self, arrival: Arrival, error: Exception) -> None:
        """Count an error against a message, even a transient one."""
        processor = self._processor
        count = failures.count_described(
            *(processor.store, arrival, failures.describe(error)),
            attempts=processor.attempts,
        )
        await committed(processor.database, self._if_stored(arrival, count))

    def _if_stored(self, arrival: Arrival, count: Steps[bool]) -> Steps[bool]:
        """Count only on an existing row; a lost one would overtake earlier events."""
        has_row = yield from failures.lock_row(self._processor.store, arrival)
        return has_row and (yield from count)

    def _due(self) -> tuple[object, ...]:
        return self._pauses_s, self._processor.attempts, self._max_pause_s

    async def _run(self, sql: str, *values: object) -> Rows:
        store = self._processor.store
        query = Query(store.sql(sql), (store.consumer, *values))
        return await committed(self._processor.database, _rows(query))


def _marks_of(store: Store) -> tuple[str, str]:
    """Return what marks the rows that a loop has left to others, and those it holds."""
    queue, group = store.queue, store.group
    own = (
        states.group_mark(queue, group) if group else states.queue_marks(queue or "")[0]
    )
    return states.ignored_mark(queue, group), own


def _on_own_server(store: Store, count: Steps[bool]) -> Steps[bool]:
    """Refuse a server on which earlier events of the row's key may be open again."""
    yield from require_server(store)
    return (yield from count)


def _rows(query: Query) -> Steps[Rows]:
    return (yield query)


def _loaded(rows: Rows) -> list[tuple[Any, Row]]:
    """Return each row's last column, and the message before it."""
    return [
        (last, Row(number, is_retrying, failures.from_row(*rest), is_fatal, is_untried))
        for number, is_retrying, is_fatal, is_untried, *rest, last in rows
    ]


def _first(rows: Rows) -> Row | None:
    return next((row for _, row in _loaded(rows)), None)
