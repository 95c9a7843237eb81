"""The loop behind ``Inbox.process()``: deduplicate, apply, commit, retry, park.

A handler cannot commit: while it runs, a holdable cursor with a failing query is open,
which makes a commit fail on every driver.
"""

from __future__ import annotations

import logging
import random
import re
import time
from collections import deque
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple

from walferry.connections import Query, is_sqlite
from walferry.errors import MissingTables, PermanentError, UsageError
from walferry.inbox import failures, handlers
from walferry.inbox.batch_sizes import BatchSizes
from walferry.inbox.batches import Boundary, CommitHooks
from walferry.inbox.deduplication import is_taken, take, take_id, take_one, taken_among
from walferry.inbox.failures import ParkedMessage
from walferry.inbox.message import (
    SUBSTITUTE_ID,
    Arrival,
    Undecodable,
    require_content,
    require_storable_id,
    unidentified,
    with_ordering_key,
)
from walferry.inbox.transient import causes, is_disconnect, is_read_only, is_transient
from walferry.tracing import consumer_span, is_tracing
from walferry.transactions import (
    ask,
    committed,
    disconnect,
    is_async,
    is_open,
    reconnects,
    transaction,
)

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Sequence
    from contextlib import AbstractContextManager

    from walferry.connections import Steps
    from walferry.inbox.message import Message
    from walferry.inbox.status import Totals
    from walferry.inbox.tables import Store

Outcome = Literal["applied", "duplicate", "parked", "skipped"]
Result = Outcome | Literal["retrying", "waiting"]
"""With "retrying", the handler has failed and the message has attempts left. With
"waiting", the message is stored behind an earlier one of its key, or was stored before.
"""

_FIRST_BACKOFF_S: Final = 1.0
_MIN_BACKOFF_S: Final = 0.05
_MAX_BACKOFF_S: Final = 10.0

# Guards against a handler that commits. COMMIT evaluates a WITH HOLD cursor, and this
# cursor's cast always fails. While it is open, a commit therefore rolls back instead of
# storing the id with half of the handler's changes. CLOSE succeeds only in the same
# transaction, and only if that transaction has not failed.
_COMMIT_REFUSED: Final = "walferry: an inbox handler must not commit"
_FORBID_COMMIT: Final = f"""
DECLARE walferry_handler NO SCROLL CURSOR WITH HOLD FOR
SELECT CAST('{_COMMIT_REFUSED} in backend ' || pg_catalog.pg_backend_pid() AS int)
"""
# With the number, as SQLAlchemy quotes the statement in any other error of it too.
_IS_COMMIT_REFUSED: Final = re.compile(rf"{_COMMIT_REFUSED} in backend \d")
_ALLOW_COMMIT: Final = "CLOSE walferry_handler"

_ROLLED_BACK: Final = (
    "the handler rolled back its transaction, or caught a database error without a"
    " savepoint"
)
_log: Final = logging.getLogger("walferry.inbox")


def outcome_of(result: Result) -> Outcome:
    """Return what ``Inbox.process()`` calls a result."""
    match result:
        case "retrying" | "waiting":
            return "parked"
    return result


class Retries(NamedTuple):
    """How to wait between the attempts at a message.

    Attributes:
        delay_s: the wait after a failed attempt; None to back off.
        transient_timeout_s: how long to retry transient errors.
        wait: replaces sleeping. It gets the seconds, and the error if it is transient.

    """

    delay_s: float | None
    transient_timeout_s: float
    wait: Callable[[float, Exception | None], Awaitable[None]] | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Processor:
    """Runs a handler on messages, in the transaction that stores their ids.

    With ``stores_failures``, a message waits for its next attempt in the table.
    """

    database: Any
    handler: handlers.Handlers[Any]
    store: Store
    attempts: int
    identify: Callable[[Message], Arrival]
    parks_without_id: bool
    totals: Totals
    stores_failures: bool = False

    @property
    def consumer(self) -> str:
        return self.store.consumer

    async def process(self, message: Message, retries: Retries) -> Result:
        """Run the handler on a message, unless it is a duplicate, until it is stored.

        Transient errors, such as deadlocks, do not count as failures. They are retried
        with backoff until their time limit, and then raised.
        """
        self.require_no_transaction()
        if (arrival := self._arrival(message)) is None:
            self.totals.count("skipped")
            return "skipped"
        deadline = time.monotonic() + retries.transient_timeout_s
        first_s = _FIRST_BACKOFF_S if retries.delay_s is None else retries.delay_s
        delay_s, backoff_s = first_s, max(first_s, _MIN_BACKOFF_S)
        while True:
            try:
                result = await self.attempt(arrival)
                if result != "retrying" or self.stores_failures:
                    return result
                wait_s, transient = delay_s, None
                if retries.delay_s is None:
                    delay_s = min(delay_s * 2, _MAX_BACKOFF_S)
            except Exception as error:
                if (remaining_s := deadline - time.monotonic()) <= 0:
                    raise
                await self.tolerate(error, arrival.event_id)
                # Jitter keeps two deadlocked consumers from colliding again.
                wait_s = min(backoff_s * random.uniform(0.5, 1), remaining_s)  # noqa: S311
                backoff_s = min(backoff_s * 2, max(first_s, _MAX_BACKOFF_S))
                transient = error
            await (retries.wait or self._sleep)(wait_s, transient)

    async def process_many(
        self, messages: Sequence[Message], retries: Retries
    ) -> list[Result]:
        """Apply messages in as few transactions as their failures allow."""
        pending, sizes = deque(messages), BatchSizes(len(messages))
        results: list[Result] = []
        while pending:
            for result in await self.process_next(pending, sizes, retries):
                results.append(result)
                pending.popleft()
        return results

    async def process_next(
        self, pending: deque[Message], sizes: BatchSizes, retries: Retries
    ) -> Sequence[Result]:
        """Process the first messages as a batch, or the first one alone.

        Returns their results, which are none if the batch has failed. That counts
        against no message, because the one that failed may succeed alone.
        """
        size = 1 if self.totals.has_commit_hooks else min(sizes.next(), len(pending))
        arrivals = self._batch_of(islice(pending, size)) if size > 1 else []
        if len(arrivals) <= 1:
            result = await self.process(pending[0], retries)
            sizes.finished(1, has_failed=result in {"retrying", "parked"})
            return [result]
        self.require_no_transaction()
        results: list[Result] = []
        try:
            await self._apply_batch(arrivals, results)
        except CommitHooks as hooks:
            self.totals.has_commit_hooks = True
            _log.warning("consumer %r does not use batches: %s", self.consumer, hooks)
            return []
        except Exception as error:  # noqa: BLE001 - process() deals with it, if it recurs
            _log.warning("consumer %r failed on a batch: %r", self.consumer, error)
            # Any of them may have failed the commit, so continue with the first.
            sizes.failed(len(results) if len(results) < len(arrivals) else 0)
            return []
        sizes.finished(len(results))
        self.totals.count(*results)
        return results

    def _batch_of(self, messages: Iterable[Message]) -> list[Arrival | None]:
        """Identify messages, up to the first that needs a transaction of its own."""
        arrivals: list[Arrival | None] = []
        with suppress(Exception):  # process() raises it again
            for message in messages:
                arrival = self._arrival(message)
                if isinstance(message, ParkedMessage) or (arrival and arrival.defect):
                    break
                arrivals.append(arrival)
        return arrivals

    def _arrival(self, message: Message) -> Arrival | None:
        """Identify a message; None if it is skipped."""
        if isinstance(message, ParkedMessage):
            return Arrival(message.event_id, message)
        if handlers.is_skipped(self.handler, message):
            if self.totals.is_newly_skipped(message.type):
                names = self.consumer, message.type
                _log.warning("consumer %r has no handler for %r, and skips it", *names)
            return None
        if isinstance(message, Undecodable):
            return self._identify_undecodable(message)
        require_content(message)
        if self.parks_without_id:
            return self._identify_leniently(message)
        return self.identify(message)

    def _identify_leniently(self, message: Message) -> Arrival:
        try:
            arrival = self.identify(message)
            require_storable_id(arrival.event_id)
        except Exception as error:  # noqa: BLE001 - from the user's id_of or key_of
            is_ours = isinstance(error, UsageError)
            defect = str(error) if is_ours else f"no usable id or key: {error!r}"
            return unidentified(message, defect)
        return arrival

    def _identify_undecodable(self, message: Undecodable) -> Arrival:
        """Park a malformed record. Its bytes may be fine if the error is another."""
        problem = f"the deserializer failed on {message.place}: {message.error!r}"
        if not message.is_malformed:
            raise UsageError(
                f"{problem}. If a restart fails too, remove the consumer's deserializer"
                " and parse the bytes in your handler, so that the record can be parked"
            ) from message.error
        require_content(message)
        event_id, known, _ = self._identify_leniently(message)
        # It is parked without a look at its key, so it must not join retrying rows.
        keyed = known if self.store.by_key else with_ordering_key(known, None)
        return Arrival(event_id, keyed, problem)

    def require_no_transaction(self) -> None:
        if is_open(self.database):
            raise UsageError(
                "the connection is already in a transaction, so the inbox cannot commit"
                " before you acknowledge the message: commit or roll back first"
            )

    async def _sleep(self, seconds: float, _error: Exception | None) -> None:
        if is_async(self.database):
            import asyncio

            await asyncio.sleep(seconds)
        else:
            time.sleep(seconds)  # noqa: ASYNC251 - runs without an event loop

    async def tolerate(
        self, error: Exception, event_id: str = "", *, needs_database: bool = False
    ) -> None:
        """Log an error that waiting can cure, and raise any other.

        A lost connection is such an error if it can be replaced: at once with
        ``needs_database``, and otherwise at any time.
        """
        if isinstance(error, UsageError) or not is_transient(error):
            raise error
        names = self.consumer, f" on event {event_id!r}" if event_id else ""
        _log.warning("consumer %r hit a transient error%s: %r", *names, error)
        if is_read_only(error):
            # After a switchover, only a new connection follows the primary's address.
            await disconnect(self.database)
        if is_disconnect(error) and (needs_database or not reconnects(self.database)):
            # The handler may have lost a connection of its own instead.
            await committed(self.database, _execute("SELECT 1"))

    async def attempt(self, arrival: Arrival) -> Result:
        """Try to process a message once.

        A transient error, such as a deadlock, is raised to the caller. It does not
        count towards the message's retry limit.
        """
        try:
            with self._span(arrival):
                result: Result = await self._apply(arrival)
        except handlers.Misuse as misuse:
            raise UsageError(str(misuse)) from None
        except MissingTables:
            raise
        except Exception as error:
            if any(_IS_COMMIT_REFUSED.search(str(one)) for one in causes(error)):
                raise UsageError(
                    f"the handler tried to commit event {arrival.event_id} itself, and"
                    " was rolled back: remove its commit()"
                ) from error
            if is_transient(error):
                raise
            result = await self._count_failure(arrival, error)
        self.totals.count(result)
        return result

    def failure_count(self, arrival: Arrival, error: object) -> Steps[bool]:
        """Return the queries that count a failure, and say if no attempts are left."""
        return failures.count_failure(
            *(self.store, arrival, error),
            attempts=self.attempts,
            is_acknowledged=self.stores_failures,
        )

    async def _count_failure(self, arrival: Arrival, error: Exception) -> Result:
        names = self.consumer, arrival.event_id
        _log.warning("consumer %r failed on event %r", *names, exc_info=error)
        self.totals.count("failed")
        async with transaction(self.database) as connection:
            if await ask(connection, is_sqlite()):
                raise error  # SQLite cannot park, so the test gets the error
            if not await ask(connection, self.failure_count(arrival, error)):
                return "retrying"
            if await self._is_taken(connection, arrival):
                return "duplicate"
        _log.error("consumer %r parked event %r", *names)
        return "parked"

    def _span(self, arrival: Arrival) -> AbstractContextManager[None]:
        if not is_tracing():
            return nullcontext()
        message = arrival.message
        attributes = {
            "messaging.operation.type": "process",
            "messaging.destination.name": message.topic,
            "messaging.consumer.group.name": self.consumer,
            "messaging.message.id": arrival.event_id,
        }
        name = f"process {message.topic or self.consumer}"
        return consumer_span(name, message.headers, attributes)

    async def _apply(self, arrival: Arrival) -> Result:
        if arrival.defect:
            raise PermanentError(arrival.defect)
        steps = take_one(self.store, arrival)
        async with transaction(self.database) as connection:
            if not await ask(connection, steps):
                is_duplicate = await self._is_taken(connection, arrival)
                return "duplicate" if is_duplicate else "waiting"
            if await self._has_other_taken_id(connection, arrival):
                return "duplicate"
            await ask(connection, _execute(_FORBID_COMMIT))
            await self._call_handler(connection, arrival.message)
            await _allow_commit(connection)
            return "applied"
        raise RuntimeError(_ROLLED_BACK)  # psycopg's block swallows psycopg.Rollback

    async def _apply_batch(
        self, arrivals: Sequence[Arrival | None], results: list[Result]
    ) -> None:
        """Add to ``results`` after each message, so that they show which one failed."""
        batch = list(filter(None, arrivals))
        if not batch:
            results.extend("skipped" for _ in arrivals)
            return
        async with transaction(self.database) as connection:
            boundary = await Boundary.begin(self.database, connection)
            new = await ask(connection, take(self.store, batch))
            refused = {str(arrival.event_id) for arrival in batch} - new
            stored = refused - await ask(connection, taken_among(self.store, refused))
            await ask(connection, _execute(_FORBID_COMMIT))
            for arrival in arrivals:
                if arrival is None:
                    results.append("skipped")
                elif (event_id := str(arrival.event_id)) not in new:
                    results.append("waiting" if event_id in stored else "duplicate")
                else:
                    new.remove(event_id)  # the batch may contain duplicates
                    with self._span(arrival):
                        await self._call_handler(connection, arrival.message)
                        # After a rollback, each later statement could commit by itself.
                        if not is_open(connection):
                            raise RuntimeError(_ROLLED_BACK)
                        if new:
                            await boundary.end_event()
                    results.append("applied")
            await _allow_commit(connection)
            boundary.require_no_hooks()
            return
        raise RuntimeError(_ROLLED_BACK)

    async def _is_taken(self, connection: Any, arrival: Arrival) -> bool:
        return await ask(connection, is_taken(self.store, arrival))

    async def _has_other_taken_id(self, connection: Any, arrival: Arrival) -> bool:
        """Deduplicate a message that was parked without an id, if it has one by now."""
        if not str(arrival.event_id).startswith(SUBSTITUTE_ID):
            return False
        own = self._identify_leniently(arrival.message)
        if own.defect or own.event_id == arrival.event_id:
            return False
        steps = take_id(self.store, own.event_id)
        return not await ask(connection, steps)

    async def _call_handler(self, connection: Any, message: Message) -> None:
        awaits = is_async(self.database)
        try:
            await handlers.call(self.handler, connection, message, is_async=awaits)
        finally:
            handlers.require_open(connection)


async def _allow_commit(connection: Any) -> None:
    try:
        await ask(connection, _execute(_ALLOW_COMMIT))
    except Exception as error:
        raise RuntimeError(_ROLLED_BACK) from error


def _execute(sql: str) -> Steps[None]:
    # A test on SQLite goes without the guard against commits.
    if not (yield from is_sqlite()):
        yield Query(sql, has_rows=False)
