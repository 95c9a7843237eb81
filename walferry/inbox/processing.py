"""The loop behind ``Inbox.process()``: deduplicate, apply, commit, retry, park.

A handler cannot commit: while it runs, a holdable cursor with a failing query is open,
which makes a commit fail on every driver.
"""

from __future__ import annotations

import inspect
import logging
import random
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Literal

from walferry.connections import Query, is_sqlite
from walferry.errors import UsageError
from walferry.inbox import failures
from walferry.inbox.deduplication import is_taken, take_one
from walferry.inbox.transient import causes, is_disconnect, is_transient
from walferry.tracing import consumer_span
from walferry.transactions import ask, committed, is_async, is_open, transaction

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager

    from walferry.connections import Steps
    from walferry.inbox.message import Arrival, Message
    from walferry.inbox.tables import Tables

Outcome = Literal["applied", "duplicate", "parked"]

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
_ALLOW_COMMIT: Final = "CLOSE walferry_handler"

_ROLLED_BACK: Final = (
    "the handler rolled back its transaction, or caught a database error without a"
    " savepoint"
)
_log: Final = logging.getLogger("walferry.inbox")


class _Misuse(UsageError):
    """A mistake in the call, which must not be counted against the message.

    For example, the application passed a generator function as its handler. The message
    is not at fault, so the failure does not count towards its retry limit.
    """


@dataclass(frozen=True, slots=True)
class Processor:
    """Runs a consumer's handler on each message, in one transaction per message."""

    database: Any
    handler: Callable[[Any, Message], Any]
    tables: Tables
    consumer: str
    attempts: int
    by_key: bool

    async def process(
        self, arrival: Arrival, retry_delay_s: float, transient_timeout_s: float
    ) -> Outcome:
        """Run the handler on a message, with retries, unless it is a duplicate.

        Attempts are ``retry_delay_s`` apart. A message that fails too often is stored
        in a table for a later retry.

        Transient errors, such as deadlocks, do not count as failures. They are retried
        with backoff for up to ``transient_timeout_s``, and then raised.
        """
        self._require_no_transaction()
        deadline = time.monotonic() + transient_timeout_s
        backoff_s = max(retry_delay_s, _MIN_BACKOFF_S)
        while True:
            try:
                if outcome := await self._attempt(arrival):
                    return outcome
                wait_s = retry_delay_s
            except Exception as error:
                remaining_s = deadline - time.monotonic()
                if remaining_s <= 0 or not is_transient(error):
                    raise
                await self._note_transient(arrival, error)
                # Jitter keeps two deadlocked consumers from colliding again.
                wait_s = min(backoff_s * random.uniform(0.5, 1), remaining_s)  # noqa: S311
                backoff_s = min(backoff_s * 2, max(retry_delay_s, _MAX_BACKOFF_S))
            await self._sleep(wait_s)

    async def retry_parked(self) -> int:
        """Try each parked message once, in order; return how many were applied."""
        self._require_no_transaction()
        blocked: set[tuple[str, str]] = set()
        total = 0
        # Repeat, because a running consumer keeps parking new messages until all parked
        # messages of their key are applied.
        while applied := await self._retry_pass(blocked):
            total += applied
        return total

    async def _retry_pass(self, blocked: set[tuple[str, str]]) -> int:
        applied = 0
        listing = failures.parked_ids(self.tables, self.consumer)
        for event_id, key in await committed(self.database, listing):
            queue = (
                ("key", key) if self.by_key and key is not None else ("id", event_id)
            )
            if queue in blocked:
                continue
            lookup = failures.find(self.tables, self.consumer, event_id)
            if arrival := await committed(self.database, lookup):
                try:
                    outcome = await self._attempt(arrival)
                except Exception as error:
                    if not is_transient(error):
                        raise
                    await self._note_transient(arrival, error)
                    outcome = "parked"
                applied += outcome == "applied"
                if outcome == "parked":
                    blocked.add(queue)
        return applied

    def _require_no_transaction(self) -> None:
        if is_open(self.database):
            raise UsageError(
                "the connection is already in a transaction, so the inbox cannot commit"
                " before you acknowledge the message: commit or roll back first"
            )

    async def _sleep(self, seconds: float) -> None:
        if is_async(self.database):
            import asyncio

            await asyncio.sleep(seconds)
        else:
            time.sleep(seconds)  # noqa: ASYNC251 - runs without an event loop

    async def _note_transient(self, arrival: Arrival, error: Exception) -> None:
        """Log a transient error, and test the database if the connection was lost.

        The test query raises an exception if no working connection is available.
        """
        names = self.consumer, arrival.event_id
        _log.warning("consumer %r hit a transient error on event %r: %r", *names, error)
        if is_disconnect(error):
            await committed(self.database, _execute("SELECT 1"))

    async def _attempt(self, arrival: Arrival) -> Outcome | None:
        """Try to process a message once; return None if it should be retried.

        A transient error, such as a deadlock, is raised to the caller. It does not
        count towards the message's retry limit.
        """
        try:
            with self._span(arrival):
                return await self._apply(arrival)
        except _Misuse as misuse:
            raise UsageError(str(misuse)) from None
        except Exception as error:
            if any(_COMMIT_REFUSED in str(cause) for cause in causes(error)):
                raise UsageError(
                    f"the handler tried to commit event {arrival.event_id} itself, and"
                    " was rolled back: remove its commit()"
                ) from error
            if is_transient(error):
                raise
            names = self.consumer, arrival.event_id
            _log.warning("consumer %r failed on event %r", *names, exc_info=True)
            count = failures.count_failure(
                self.tables, self.consumer, arrival, error, self.attempts
            )
            async with transaction(self.database) as connection:
                if await ask(connection, is_sqlite()):
                    raise  # SQLite cannot park, so the test gets the error
                if not await ask(connection, count):
                    return None
                if await self._is_taken(connection, arrival):
                    return "duplicate"
        _log.error("consumer %r parked event %r", *names)
        return "parked"

    def _span(self, arrival: Arrival) -> AbstractContextManager[None]:
        message = arrival.message
        attributes = {
            "messaging.operation.type": "process",
            "messaging.destination.name": message.topic,
            "messaging.consumer.group.name": self.consumer,
            "messaging.message.id": arrival.event_id,
        }
        name = f"process {message.topic or self.consumer}"
        return consumer_span(name, message.headers, attributes)

    async def _apply(self, arrival: Arrival) -> Outcome:
        take = take_one(self.tables, self.consumer, arrival, by_key=self.by_key)
        async with transaction(self.database) as connection:
            if not await ask(connection, take):
                is_duplicate = await self._is_taken(connection, arrival)
                return "duplicate" if is_duplicate else "parked"
            await ask(connection, _execute(_FORBID_COMMIT))
            await self._call_handler(connection, arrival.message)
            try:
                await ask(connection, _execute(_ALLOW_COMMIT))
            except Exception as error:
                raise RuntimeError(_ROLLED_BACK) from error
            return "applied"
        raise RuntimeError(_ROLLED_BACK)  # psycopg's block swallows psycopg.Rollback

    async def _is_taken(self, connection: Any, arrival: Arrival) -> bool:
        return await ask(connection, is_taken(self.tables, self.consumer, arrival))

    async def _call_handler(self, connection: Any, message: Message) -> None:
        result = self.handler(connection, message)
        if inspect.isgenerator(result) or inspect.isasyncgen(result):
            raise _Misuse("the handler is a generator and never ran: remove its yield")
        if inspect.isawaitable(result) != is_async(self.database):
            if inspect.iscoroutine(result):
                result.close()
            raise _Misuse(
                "the handler does not match the connection: use 'async def' with an"
                " asynchronous connection and 'def' with a synchronous one"
            )
        if inspect.isawaitable(result):
            await result


def _execute(sql: str) -> Steps[None]:
    # A test on SQLite goes without the guard against commits.
    if not (yield from is_sqlite()):
        yield Query(sql, has_rows=False)
