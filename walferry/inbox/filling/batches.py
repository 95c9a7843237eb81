"""Runs a fill batch by batch, and keeps the waits of the consumers' handlers short."""

import inspect
import logging
import time
from collections.abc import Callable
from contextlib import closing
from math import inf
from typing import Any, Final

from walferry.connections import Query, Steps, is_session, unproxied
from walferry.errors import UsageError
from walferry.inbox.filling import unrecordable
from walferry.inbox.filling.keys import KeyQueue, Keys, texts_of
from walferry.inbox.filling.outbox_index import (
    OutboxIndex,
    Selection,
    require_same_transaction,
)
from walferry.inbox.processing import guard
from walferry.inbox.processing.repeating import sleep
from walferry.inbox.processing.transient import is_disconnect, is_lock_conflict
from walferry.inbox.tables import FORCE_DURABLE_COMMIT, Store
from walferry.transactions import ask, is_async, is_open, is_pool, transaction

type Copy[T] = Callable[[Any, Any, list[Any]], T]

PATIENCE_S = 120.0
"""How long to repeat a batch that does not get its locks."""

# Handlers queue behind the request for the lock, and then wait for the batch.
_LOCK_TIMEOUT: Final = "500ms"
_BATCH_S: Final = 0.25
_RETRY_S: Final = 1.0
# Smaller batches would not help a copy whose time does not depend on their size.
_FEWEST_KEYS: Final = 100
_ENOUGH_IDS: Final = 20_000
_REPORT_S: Final = 5.0

# At a higher level, the copy would not see what handlers commit before the lock.
_SEE_COMMITS: Final = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED"
# The first lock waits for a vacuum or another fill, while the handlers go on.
# Autovacuum gives way only after a second.
# A plan that was cached while the projection was small would scan it for each batch.
_LOCK: Final = f"""
DO $walferry$ BEGIN
    PERFORM {FORCE_DURABLE_COMMIT};
    DISCARD PLANS;
    SET LOCAL statement_timeout = '60s';
    SET LOCAL idle_in_transaction_session_timeout = '60s';
    SET LOCAL lock_timeout = '10s';
    LOCK {{taken}} IN SHARE UPDATE EXCLUSIVE MODE;
    SET LOCAL lock_timeout = '{_LOCK_TIMEOUT}';
    LOCK {{taken}} IN SHARE ROW EXCLUSIVE MODE;
END $walferry$
"""  # noqa: S608 - composed from constants
_RECORD: Final = """
INSERT INTO {taken} (consumer, event_id)
SELECT CAST($1 AS text), unnest(string_to_array(CAST($2 AS text), ','))
ON CONFLICT DO NOTHING
"""
_LEFT_TRANSACTION: Final = (
    "the copy function must not commit or roll back either connection, or catch a"
    " database error without a savepoint; its batch was undone"
)
_NO_LOCK: Final = (
    "A batch waits only half a second for a lock, because all handlers wait behind it."
    " If a consumer in this schema always has slower ones running, pause it with"
    " 'walferry inbox pause'."
)

_log: Final = logging.getLogger("walferry.inbox")


class Fill:
    """One call of ``Inbox.fill()``, which describes the arguments."""

    def __init__(
        self,
        store: Store,
        database: Any,
        producer: Any,
        copy: Copy[Any],
        selection: Selection,
        batch_size: int,
    ) -> None:
        if type(batch_size) is not int or batch_size < 1:
            raise UsageError(f"batch_size must be 1 or more, not {batch_size!r}")
        is_one = unproxied(database) is unproxied(producer) and not is_pool(database)
        if is_one or is_async(database) != is_async(producer):
            raise UsageError(
                "fill() needs two connections or pools, even to one database, and both"
                " must be synchronous or both asynchronous"
            )
        self._store, self._database, self._producer = store, database, producer
        self._copy, self._selection = copy, selection
        self._most, self._fewest = batch_size, min(batch_size, _FEWEST_KEYS)
        self._size, self._held_s = self._fewest, 0.0
        self._without_row: dict[str | None, str] = {}

    async def run(self, keys: Keys, *, is_caught_up: bool) -> int:
        queue = KeyQueue(keys, is_async=is_async(self._database))
        with closing(OutboxIndex(self._selection)) as index:
            await self._prepare(index, queue, is_caught_up=is_caught_up)
            try:
                await self._fill_all(index, queue)
            except BaseException as error:
                error.add_note(f"The first {queue.done} keys are filled.")
                raise
        return queue.done

    async def _prepare(
        self, index: OutboxIndex, queue: KeyQueue, *, is_caught_up: bool
    ) -> None:
        """Check the consumer after the scan, which lacks what was deleted before it."""
        store, selection = self._store, self._selection
        self._require_no_transaction()
        _log.info("fill() scans the outbox for consumer %r", store.consumer)
        newest = None
        async with transaction(self._producer) as source:
            await ask(source, index.build(queue.listed))
            if not is_caught_up:
                newest = await ask(source, unrecordable.newest_events(selection))
        if newest:
            await unrecordable.wait_for_consumer(self._database, store, newest)
        self._without_row = await unrecordable.stored_without_row(
            self._database, self._producer, store, selection
        )

    async def _fill_all(self, index: OutboxIndex, queue: KeyQueue) -> None:
        began, reported, paused_s = time.monotonic(), -inf, 0.0
        consumer = self._store.consumer
        of_all = "" if queue.total is None else f" of {queue.total}"
        while keys := await queue.peek(self._size):
            pausing = time.monotonic()
            await sleep(self._database, self._held_s)  # the handlers' turn
            paused_s += time.monotonic() - pausing
            count = await self._fill_patiently(index, keys)
            queue.advance(count)
            if time.monotonic() >= reported + _REPORT_S:
                reported = time.monotonic()
                text = "consumer %r is filled with %d%s keys, up to %r"
                _log.info(text, consumer, queue.done, of_all, keys[count - 1])
        _log.info(
            "consumer %r is filled with all %d keys, in %.1f s, of which it has left"
            " %.1f s to the handlers",
            *(consumer, queue.done, time.monotonic() - began, paused_s),
        )

    async def _fill_patiently(self, index: OutboxIndex, keys: list[Any]) -> int:
        """Fill the first of these keys, and return how many."""
        self._require_no_transaction()  # the keys may come from one of the databases
        texts = texts_of(keys)
        unrecordable.require_none_stored(self._without_row, texts)
        deadline = time.monotonic() + PATIENCE_S
        while True:
            try:
                return await self._fill(index, keys, texts)
            except Exception as error:
                if guard.is_refused_commit(error):
                    raise UsageError(_LEFT_TRANSACTION) from error
                if not is_lock_conflict(error):
                    raise
                if time.monotonic() > deadline:
                    error.add_note(_NO_LOCK)
                    raise
                text = "fill() will repeat a batch for consumer %r: %s"
                _log.warning(text, self._store.consumer, str(error).partition("\n")[0])
            await sleep(self._database, _RETRY_S)

    async def _fill(self, index: OutboxIndex, keys: list[Any], texts: list[str]) -> int:
        if count := await self._fill_locked(index, keys, texts, is_hurried=True):
            return count
        # Many events have been committed, so read them while the handlers go on.
        async with transaction(self._producer) as source:
            await ask(source, index.update(_LOCK_TIMEOUT, is_hurried=False))
        return await self._fill_locked(index, keys, texts, is_hurried=False)

    async def _fill_locked(
        self, index: OutboxIndex, keys: list[Any], texts: list[str], *, is_hurried: bool
    ) -> int:
        count = 0
        async with (
            transaction(self._producer) as source,
            transaction(self._database) as connection,
        ):
            requested = time.monotonic()
            await ask(connection, self._lock())
            locked = time.monotonic()
            updating = index.update(_LOCK_TIMEOUT, is_hurried=is_hurried)
            if not await ask(source, updating):
                return 0
            fitting, ids = index.ids_of(texts, _ENOUGH_IDS)
            await ask(connection, self._record(ids))
            distinct = dict(zip(texts[:fitting], keys, strict=False))
            await self._call_copy(connection, source, list(distinct.values()))
            count = fitting
        if not count:  # psycopg's block swallows psycopg.Rollback
            raise UsageError(_LEFT_TRANSACTION)
        ended = time.monotonic()
        in_time = int(count * _BATCH_S / (ended - locked))
        self._size = min(max(in_time, self._fewest), self._most)
        self._held_s = ended - requested
        return count

    def _lock(self) -> Steps[None]:
        yield Query(_SEE_COMMITS, has_rows=False)
        yield Query(self._store.sql(_LOCK), has_rows=False)

    def _record(self, ids: list[str]) -> Steps[None]:
        if ids:
            values = self._store.consumer, ",".join(ids)
            yield Query(self._store.sql(_RECORD), values, has_rows=False)

    async def _call_copy(self, connection: Any, source: Any, keys: list[Any]) -> None:
        for session in filter(is_session, (connection, source)):
            session.expire_all()  # or it could return objects from before the snapshot
        await guard.forbid_commit(connection)
        result = self._copy(connection, source, keys)
        if is_async(connection) and inspect.isawaitable(result):
            await result
        elif is_async(connection) or _has_not_run(result):
            raise UsageError(
                "the copy function must be an 'async def' with asynchronous databases,"
                " and a 'def' with synchronous ones, without yield"
            )
        try:
            await guard.allow_commit(connection)
            await ask(source, require_same_transaction())
        except Exception as error:
            if is_disconnect(error):
                raise
            raise UsageError(_LEFT_TRANSACTION) from error

    def _require_no_transaction(self) -> None:
        if is_open(self._database) or is_open(self._producer):
            raise UsageError(
                "fill() begins its own transactions, but a connection is already in"
                " one: commit first, and read the keys in autocommit mode or on a third"
                " connection"
            )


def _has_not_run(result: object) -> bool:
    """Return whether a call has only created a coroutine or generator."""
    if inspect.iscoroutine(result):
        result.close()
    checks = inspect.isawaitable, inspect.isgenerator, inspect.isasyncgen
    return any(check(result) for check in checks)
