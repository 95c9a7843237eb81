"""One try at a message: deduplicate, apply and commit, or count the failure.

Nothing here waits or repeats. That is up to ``loop/`` for ``Inbox.run()``, and to
``repeating.py`` for ``Inbox.process()``.
"""

import logging
import time
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from traceback import walk_tb
from typing import Any, Final, Literal

from walferry.connections import Query, Steps, is_sqlite
from walferry.errors import MissingTables, PermanentError, UsageError
from walferry.inbox.message import SUBSTITUTE_ID, Arrival, Message
from walferry.inbox.processing import failures, guard, handlers
from walferry.inbox.processing.deduplication import (
    is_taken,
    require_server,
    take_id,
    take_one,
)
from walferry.inbox.processing.failures import ParkedMessage, was_held
from walferry.inbox.processing.transient import (
    is_disconnect,
    is_read_only,
    is_transient,
)
from walferry.inbox.states import Held
from walferry.inbox.tables import SCHEMA, Store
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
lazy from walferry.inbox.processing.identifying import Identifier
lazy from walferry.inbox.processing.rivals import Call
lazy from walferry.inbox.processing.start import Start
lazy from walferry.inbox.status import Totals

Outcome = Literal["applied", "duplicate", "parked", "skipped"]
Result = Outcome | Literal["retrying", "waiting"]
"""With "retrying", the handler has failed and the message has attempts left. With
"waiting", the message is stored without an attempt, or was stored before.
"""

_log: Final = logging.getLogger("walferry.inbox")


def outcome_of(result: Result) -> Outcome:
    """Return what ``Inbox.process()`` calls a result."""
    match result:
        case "retrying" | "waiting":
            return "parked"
    return result


@dataclass(frozen=True, slots=True, kw_only=True)
class Processor:
    """Runs a handler on a message, in the transaction that stores its id.

    With ``stores_failures``, a message waits for its next attempt in the table.
    """

    database: Any
    handler: handlers.Handlers[Any]
    store: Store
    attempts: int
    identifier: Identifier
    totals: Totals
    schema: str = SCHEMA
    stores_failures: bool = False
    call: Call | None = None
    start: Start | None = None

    @property
    def consumer(self) -> str:
        return self.store.consumer

    def admit(self, message: Message) -> Arrival | None:
        """Identify a message; count it and return None if it is ignored or too old."""
        if isinstance(message, ParkedMessage):
            return self.identifier.arrival(message)
        if self.start and self.start.skips(message):
            self.totals.count("skipped")
            return None
        if (handler := handlers.look_up(self.handler, message)) is None:
            key = handlers.key_of(self.handler, message)
            if key == handlers.OTHERS and self.totals.is_first("skipped", message.type):
                _log.warning(
                    "consumer %r has no handler for %r, and skips it in topic %r",
                    *(self.consumer, message.type, message.topic),
                )
            self.totals.count("skipped")
            self.totals.count_ignored(key)
            return None
        if handler is not handlers.hold:
            return self.identifier.arrival(message)
        # id_of and key_of were not written for this type, so their errors stop nothing.
        lenient = replace(self.identifier, parks_without_id=True)
        return lenient.arrival(message)._replace(is_held=True)

    async def attempt(self, arrival: Arrival) -> Result:
        """Try to process a message once.

        A transient error, such as a deadlock, is raised to the caller. It does not
        count towards the message's retry limit.
        """
        self.require_no_transaction()
        if arrival.error:
            raise arrival.error
        try:
            with self.span(arrival):
                result: Result = await self._apply(arrival)
        except handlers.Misuse as misuse:
            raise UsageError(str(misuse)) from None
        except MissingTables:
            raise
        except Exception as error:
            if guard.is_refused_commit(error):
                raise UsageError(
                    f"the handler tried to commit event {arrival.event_id} itself, and"
                    " was rolled back: remove its commit()"
                ) from error
            if is_transient(error):
                raise
            result = await self._count_failure(arrival, error)
        self.count(arrival, result)
        return result

    def count(self, arrival: Arrival, result: Result) -> None:
        """Record the result of a transaction that has committed."""
        if self.call and result in {"duplicate", "waiting"}:
            self.call.require_same(arrival.event_id, self._handler_of(arrival))
        if self.call and arrival.is_held and result != "duplicate":
            queue = self.store.queue
            self.call.require_sole_holder(arrival.event_id, queue, self.handler)
        self.totals.count(result)
        if result == "applied":
            self.totals.timings.note_effect(arrival.message, time.time())
        elif result == "skipped":
            self.totals.count_ignored(handlers.key_of(self.handler, arrival.message))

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
            await committed(self.database, _ping())

    def log_held(self, quoted_types: list[str]) -> None:
        """Warn about the types that have not been logged as held."""
        if new := [name for name in quoted_types if self.totals.is_first("held", name)]:
            text = "consumer %r holds events, and the later ones of their keys: %s"
            _log.warning(text, self.consumer, handlers.held(" or ".join(new)))

    def require_no_transaction(self) -> None:
        if is_open(self.database):
            raise UsageError(
                "the connection is already in a transaction, so the inbox cannot commit"
                " before you acknowledge the message: commit or roll back first"
            )

    def failure_count(self, arrival: Arrival, error: object) -> Steps[bool]:
        """Return the queries that count a failure, and say if no attempts are left."""
        return failures.count_failure(
            *(self.store, arrival, error),
            attempts=1 if isinstance(error, Held) else self.attempts,
            is_acknowledged=self.stores_failures,
        )

    def span(self, arrival: Arrival) -> AbstractContextManager[None]:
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

    async def call_handler(self, connection: Any, arrival: Arrival) -> None:
        message = arrival.message
        if self.call:
            self.call.note(arrival.event_id, self._handler_of(arrival))
        handler = handlers.choose(self.handler, message, self.consumer, self.schema)
        awaits, began = is_async(self.database), time.perf_counter()
        try:
            await handlers.call(handler, connection, message, is_async=awaits)
        finally:
            self.totals.timings.note_handler(time.perf_counter() - began)
            handlers.require_open(connection)

    def _handler_of(self, arrival: Arrival) -> object:
        """Return the function that would apply a message, if there is one."""
        handler = handlers.look_up(self.handler, arrival.message)
        return None if handler is handlers.hold else handler

    async def _apply(self, arrival: Arrival) -> Result:
        message = arrival.message
        # Any other stored message may belong to another mapping of this inbox.
        if was_held(message) and handlers.look_up(self.handler, message) is None:
            giving_up = failures.give_up(self.store, arrival)
            return "skipped" if await committed(self.database, giving_up) else "waiting"
        if arrival.defect:
            raise PermanentError(arrival.defect)
        async with transaction(self.database) as connection:
            if arrival.is_at_risk:
                await ask(connection, require_server(self.store))
                await ask(connection, failures.store_untried(self.store, arrival))
            if arrival.is_at_risk or not await _take(connection, self.store, arrival):
                is_duplicate = await ask(connection, is_taken(self.store, arrival))
                return "duplicate" if is_duplicate else "waiting"
            if await self._has_other_taken_id(connection, arrival):
                return "duplicate"
            await guard.forbid_commit(connection)
            await self.call_handler(connection, arrival)
            await guard.allow_commit(connection)
            return "applied"
        # psycopg's block swallows psycopg.Rollback.
        raise RuntimeError(guard.ROLLED_BACK)

    async def _has_other_taken_id(self, connection: Any, arrival: Arrival) -> bool:
        """Deduplicate a message that was parked without an id, if it has one by now."""
        if not str(arrival.event_id).startswith(SUBSTITUTE_ID):
            return False
        own = self.identifier.leniently(arrival.message)
        if own.defect or own.event_id == arrival.event_id:
            return False
        return not await ask(connection, take_id(self.store, own.event_id))

    async def _count_failure(self, arrival: Arrival, error: Exception) -> Result:
        names = self.consumer, arrival.event_id
        if not (is_held := isinstance(error, Held)):
            details = type(error), error, handlers.own_traceback(error)
            _log.warning("consumer %r failed on event %r", *names, exc_info=details)
            self.totals.count("failed")
        async with transaction(self.database) as connection:
            if await ask(connection, is_sqlite()):
                raise error  # SQLite cannot park, so the test gets the error
            await ask(connection, require_server(self.store))
            if not await ask(connection, self.failure_count(arrival, error)):
                return "retrying"
            if await ask(connection, is_taken(self.store, arrival)):
                return "duplicate"
        if not is_held:
            _log.error("consumer %r parked event %r", *names)
        else:
            self.log_held([repr(arrival.message.type)])
        return "parked"


def has_failed_to_take(error: Exception) -> bool:
    """Return whether a try has ended before its handler, as in the wait for its key."""
    frames = (frame for frame, _ in walk_tb(error.__traceback__))
    return any(frame.f_code is _take.__code__ for frame in frames)


async def _take(connection: Any, store: Store, arrival: Arrival) -> bool:
    return await ask(connection, take_one(store, arrival))


def _ping() -> Steps[None]:
    if not (yield from is_sqlite()):
        yield Query("SELECT 1", has_rows=False)
