"""Retries stored messages: all of them for an operator, or those that are due."""

# ruff: noqa: S608 - statements are composed from constants
from __future__ import annotations

from collections import deque
from time import monotonic
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from walferry.connections import Query
from walferry.inbox import failures, states
from walferry.inbox.message import Arrival
from walferry.transactions import committed

if TYPE_CHECKING:
    from collections.abc import Collection, Coroutine

    from walferry.connections import Steps
    from walferry.inbox.failures import ParkedMessage
    from walferry.inbox.processing import Processor

# After each failure of a message that has attempts left; the last one repeats. They are
# short at first, because an event often fails only until another one is applied.
_PAUSES_S: Final = (2.0, 4.0, 4.0, 4.0, 10.0)
_AFTER_TRANSIENT_S: Final = 4.0
_MAX_PAUSE_S: Final = 300.0
_IS_RETRYING: Final = states.is_retrying("f")
# A parked message's pause begins at 2 s and doubles with each failure. A row whose
# event another consumer has applied is due too, which removes it.
_IS_DUE: Final = f"""CASE
    WHEN attempts = 0 OR {states.is_requested("f")} THEN true
    WHEN {states.is_permanent("f")} THEN (
        SELECT true FROM {{taken}} WHERE consumer = $1 AND event_id = f.event_id
    )
    ELSE failed_at <= pg_catalog.now() - interval '1 s' * CASE
        WHEN {_IS_RETRYING}
        THEN (CAST($2 AS float8[]))[least(attempts, {len(_PAUSES_S)})]
        ELSE least(
            2 ^ least(greatest(attempts - CAST($3 AS int) + 1, 1), 30),
            CAST($4 AS float8)
        )
    END
END"""


def _is_in_scope(topics: str, own_mark: str, any_mark: str) -> str:
    """Return the condition of a :class:`Scope`, given the names of its parameters."""
    return f"""(
        CAST({topics} AS text[]) IS NULL OR topic = ANY (CAST({topics} AS text[]))
        OR {states.has_mark("f", own_mark)} OR NOT {states.has_mark("f", any_mark)}
    )"""


# The due messages that wait for no other. Those with attempts left go first.
_LIST_DUE: Final = f"""
SELECT event_id FROM (
    SELECT event_id, ordered_by, attempts, failed_at, number,
        {_IS_RETRYING} AS is_retrying,
        {_IS_DUE} AND {_is_in_scope("$7", "$8", "$9")} AS is_due,
        lag({_IS_RETRYING} OR CAST($5 AS boolean))
            OVER (PARTITION BY ordered_by ORDER BY number) AS is_behind
    FROM {{failed}} AS f WHERE consumer = $1 AND {states.is_stored("f")}
) AS stored
WHERE is_due AND (ordered_by IS NULL OR is_behind IS NOT TRUE)
ORDER BY NOT is_retrying, is_retrying AND attempts = 0, failed_at, number LIMIT $6
"""
_CLAIMED: Final = f"number, {_IS_RETRYING}, {failures.MESSAGE_COLUMNS}"
# Restarting the pause keeps the other instances from using up another attempt. Losing
# that in a crash is harmless, so its commit need not wait for the disk.
_CLAIM: Final = f"""
UPDATE {{failed}} AS f SET failed_at = pg_catalog.now()
WHERE ctid = (
    SELECT ctid FROM {{failed}} AS f WHERE {failures.is_event("$5")} AND {_IS_DUE}
    ORDER BY event_id FOR UPDATE SKIP LOCKED
)
RETURNING {_CLAIMED}, set_config('synchronous_commit', 'off', true)
"""
_FIND_NEXT: Final = f"""
SELECT {_CLAIMED}, NULL FROM (
    SELECT * FROM {{failed}} AS f
    WHERE consumer = $1 AND ordered_by = $2 AND number > $3 AND {states.is_stored("f")}
    ORDER BY number LIMIT 1
) AS f WHERE attempts = 0 AND {_is_in_scope("$4", "$5", "$6")}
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
        queue: also includes those from this queue, and those that name no queue.

    """

    topics: Collection[str] | None = None
    queue: str | None = None

    def parameters(self) -> tuple[object, ...]:
        marks = (None, None) if self.queue is None else states.queue_marks(self.queue)
        return None if self.topics is None else list(self.topics), *marks


class _Stored(NamedTuple):
    number: int
    is_retrying: bool
    message: ParkedMessage


class _Stall(NamedTuple):
    """A transient error of a message with attempts left, which is not stored."""

    error: str
    until: float


class Retried(NamedTuple):
    """What became of a try: the message if it was applied, or its transient error."""

    event_id: str | None = None
    applied: _Stored | None = None
    stall: _Stall | None = None


class DueMessages:
    """A queue of the messages whose pause is over, and of those behind them.

    Its coroutines change nothing here, so they may run in any thread.
    """

    def __init__(self, processor: Processor, delay_s: float | None = None) -> None:
        self._processor = processor
        self._pauses_s = _pauses_s(delay_s)
        self._max_pause_s = _MAX_PAUSE_S
        self._scope = Scope()
        # A due id, or an applied message whose successor is next.
        self._queue = deque[str | _Stored]()
        self._stalled: dict[str, _Stall] = {}

    def __bool__(self) -> bool:
        return bool(self._queue)

    @property
    def error(self) -> str | None:
        """The transient error that holds up a message with attempts left, if any."""
        return next((stall.error for stall in self._stalled.copy().values()), None)

    def select(self, scope: Scope, max_pause_s: float) -> None:
        """Say which messages count as due from now on."""
        self._scope, self._max_pause_s = scope, min(max_pause_s, _MAX_PAUSE_S)

    async def find(self, limit: int) -> list[str]:
        """Return the due ids. This reads all of the consumer's stored messages."""
        return await committed(self._processor.database, self._list(limit))

    def replace(self, ids: list[str]) -> None:
        now, listed = monotonic(), set(ids)
        paused = {one for one, stall in self._stalled.items() if stall.until > now}
        for event_id in self._stalled.keys() - paused - listed:
            del self._stalled[event_id]
        self._queue = deque(one for one in ids if one not in paused)

    def clear(self) -> None:
        self._queue.clear()
        self._stalled.clear()

    def retry_next(self) -> Coroutine[Any, Any, Retried]:
        """Try one message, unless another instance has; pass the result to note()."""
        one = self._queue.popleft()
        return self._retry(
            self._claim(one) if isinstance(one, str) else self._find_next(one)
        )

    def note(self, retried: Retried) -> ParkedMessage | None:
        """Take in a try; return its message if that was applied."""
        event_id, applied, stall = retried
        if event_id is not None:
            self._stalled.pop(event_id, None)
            if stall:
                self._stalled[event_id] = stall
        if applied and applied.message.ordered_by is not None:
            self._queue.appendleft(applied)
        return applied.message if applied else None

    async def _retry(self, lookup: Steps[_Stored | None]) -> Retried:
        processor = self._processor
        stored = await committed(processor.database, lookup)
        if not stored:
            return Retried()
        arrival = Arrival(event_id := stored.message.event_id, stored.message)
        try:
            result = await processor.attempt(arrival)
        except Exception as error:  # noqa: BLE001 - raised again, unless it is transient
            await processor.tolerate(error, event_id)
            if stored.is_retrying:
                until = monotonic() + _AFTER_TRANSIENT_S
                return Retried(event_id, stall=_Stall(repr(error), until))
            # The message is parked already, so counting this only lengthens its pause.
            count = processor.failure_count(arrival, failures.describe(error))
        else:
            return Retried(event_id, stored if result == "applied" else None)
        await committed(processor.database, count)
        return Retried(event_id)

    def _list(self, limit: int) -> Steps[list[str]]:
        by_key, scope = self._processor.store.by_key, self._scope.parameters()
        rows = yield self._query(_LIST_DUE, by_key, limit, *scope)
        return [event_id for (event_id,) in rows]

    def _claim(self, event_id: str) -> Steps[_Stored | None]:
        return _one(self._query(_CLAIM, event_id))

    def _find_next(self, previous: _Stored) -> Steps[_Stored | None]:
        processor = self._processor
        values = processor.consumer, previous.message.ordered_by, previous.number
        sql = processor.store.sql(_FIND_NEXT)
        return _one(Query(sql, (*values, *self._scope.parameters())))

    def _query(self, sql: str, *further: object) -> Query:
        processor = self._processor
        due = processor.consumer, self._pauses_s, processor.attempts, self._max_pause_s
        return Query(processor.store.sql(sql), (*due, *further))


def _one(query: Query) -> Steps[_Stored | None]:
    for number, is_retrying, *message, _ in (yield query):
        return _Stored(number, is_retrying, failures.from_row(*message))
    return None


async def retry_due(processor: Processor) -> int:
    """Try the messages whose pause is over, and those that waited behind them.

    Returns how many were applied. A transient error, such as an outage of the database,
    ends the pass early.
    """
    processor.require_no_transaction()
    due, applied = DueMessages(processor), 0
    try:
        due.replace(await due.find(1000))
        while due:
            applied += bool(due.note(await due.retry_next()))
    except Exception as error:  # noqa: BLE001 - raised again, unless it is transient
        await processor.tolerate(error)
    return applied


async def retry_all(processor: Processor) -> int:
    """Try each stored message once, in order; return how many were applied."""
    processor.require_no_transaction()
    blocked: set[tuple[str, str]] = set()
    total = 0
    # Repeat, because a running consumer keeps parking new messages until all parked
    # messages of their key are applied.
    while applied := await _retry_pass(processor, blocked):
        total += applied
    return total


async def _retry_pass(processor: Processor, blocked: set[tuple[str, str]]) -> int:
    applied, store = 0, processor.store
    listing = failures.stored_ids(store)
    for event_id, key in await committed(processor.database, listing):
        is_keyed = store.by_key and key is not None
        queue = ("key", key) if is_keyed else ("id", event_id)
        if queue in blocked:
            continue
        lookup = failures.find(store, event_id)
        if message := await committed(processor.database, lookup):
            try:
                result = await processor.attempt(Arrival(event_id, message))
            except Exception as error:  # noqa: BLE001 - raised again, unless transient
                await processor.tolerate(error, event_id, needs_database=True)
                result = "parked"
            applied += result == "applied"
            if result in {"parked", "retrying", "waiting"}:
                blocked.add(queue)
    return applied
