"""Keeps ``close()`` from silently discarding tasks and events.

After a commit, the next query begins a new transaction, and reading ``order.id`` is
such a query. A task that is sent next joins a transaction that nobody will commit.
Sending cannot fail and neither can the end of ``tasks_in()``, because the caller may
still commit or roll back. The loss is only certain when the connection is closed, and
no driver has an event for that, so a guard replaces ``close`` on the instance.
"""

from __future__ import annotations

import inspect
import logging
import sys
import weakref
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from walferry.connections import Query
from walferry.errors import NoTransaction
from walferry.transactions import ask, complete, is_open

if TYPE_CHECKING:
    from collections.abc import Iterator

    from walferry.connections import Steps

# Locks last until their transaction ends or their savepoint is rolled back, so they
# show which tables have uncommitted writes.
_WRITTEN_TABLES: Final = """
SELECT DISTINCT coalesce(pg_partition_root(c.oid), c.oid) IN (
    SELECT to_regclass(name) FROM unnest(CAST($1 AS text[])) AS name
)
FROM pg_catalog.pg_locks AS l JOIN pg_catalog.pg_class AS c ON c.oid = l.relation
WHERE l.pid = pg_backend_pid() AND c.relkind IN ('r', 'p', 'f')
    AND l.mode NOT IN ('AccessShareLock', 'RowShareLock')
"""
_REMEDY: Final = (
    "Send tasks and events before the commit, or commit again after them. To discard"
    " them on purpose, call rollback()"
)
_DISCARDED: Final = (
    "tasks or events were discarded, because their connection was closed without a"
    f" commit. {_REMEDY}"
)
_PSYCOPG2_STATUS_BEGIN: Final = 2

_guards: Final[weakref.WeakKeyDictionary[Any, _Guard]] = weakref.WeakKeyDictionary()
_check_after_request: Final[ContextVar[list[Any]]] = ContextVar("walferry_unguarded")
_log: Final = logging.getLogger("walferry")


class _Writes(NamedTuple):
    """What the open transaction has written."""

    to_outbox: bool = False
    elsewhere: bool = False


class _Guard:
    """Tracks one connection's outbox writes, and stands in for its ``close``."""

    def __init__(self, connection: Any) -> None:
        # A reference cycle would keep a dropped session's connection out of the pool.
        self._connection = weakref.ref(connection)
        self.tables: set[str] = set()
        self.scopes = 0
        self.follows_commit = False
        self.handled_error: BaseException | None = None
        self.is_installed = "close" not in getattr(connection, "__dict__", ["close"])
        if self.is_installed:
            connection.close = self
        if _is_session(connection):
            from sqlalchemy import event

            session = getattr(connection, "sync_session", connection)
            event.listen(session, "after_commit", self._after_commit)
            event.listen(session, "after_rollback", self._after_rollback)

    def __call__(self) -> Any:
        connection = self._connection()
        if connection is None:
            return None
        # Read here: an AsyncSession runs the coroutine in another task.
        error = sys.exc_info()[1]
        if error is not None and error is not self.handled_error:
            self.tables.clear()
        return complete(connection, self._close(connection))

    async def _close(self, connection: Any) -> None:
        try:
            writes = await self.writes(connection)
            if writes.to_outbox and self.follows_commit and not writes.elsewhere:
                await _result(connection.commit())
            elif writes.to_outbox and (self.follows_commit or not writes.elsewhere):
                raise NoTransaction(_DISCARDED)
        finally:
            self.tables.clear()
            self.follows_commit, self.handled_error = False, None
            await _result(type(connection).close(connection))

    async def writes(self, connection: Any) -> _Writes:
        """Return what closing the connection now would discard."""
        # A failed transaction or a lost connection has already raised to the caller.
        with suppress(Exception):
            if self.tables and is_open(connection):
                writes = await ask(connection, _written_tables(self.tables))
                return _with_unflushed(connection, writes)
        return _Writes()

    def _after_commit(self, session: Any) -> None:
        if not session.in_nested_transaction():
            self.tables.clear()
            self.follows_commit = self.scopes > 0

    def _after_rollback(self, _session: Any) -> None:
        self.follows_commit = False


def watch_task(connection: Any, table: str) -> None:
    """Record that a task was written to ``table``, given as a quoted name."""
    connection = _unwrapped(connection)
    if _owns_transaction(connection):
        guard = _guard(connection)
        guard.tables.add(table)
        guard.handled_error = sys.exc_info()[1]


def watch_event(connection: Any, table: str) -> None:
    """Record an event, unless closing is likely to be a deliberate rollback.

    Tests commonly emit on a bare connection and then close it.
    """
    connection = _unwrapped(connection)
    guard = _guards.get(connection) if hasattr(connection, "commit") else None
    if (
        (guard is not None and guard.scopes)
        or hasattr(connection, "in_atomic_block")
        or (_is_session(connection) and len(connection.identity_map) > 0)
    ):
        watch_task(connection, table)


@contextmanager
def watch_scope(connection: Any) -> Iterator[None]:
    """Watch a connection for the duration of a ``tasks_in()`` block."""
    # Resolving a scoped session too early could create one in the wrong thread.
    is_unresolved = hasattr(connection, "registry") and not connection.registry.has()
    if is_unresolved or not hasattr(connection, "commit"):
        yield
        return
    connection = _unwrapped(connection)
    guard = _guard(connection)
    guard.scopes += 1
    try:
        yield
    except BaseException:
        guard.tables.clear()
        raise
    finally:
        guard.scopes -= 1
    if not guard.is_installed and hasattr(connection, "get_dsn_parameters"):
        _leave_psycopg2_scope(connection, guard)


@contextmanager
def watch_request() -> Iterator[None]:
    """Raise after a request if psycopg2 has discarded its tasks or events."""
    connections: list[Any] = []
    token = _check_after_request.set(connections)
    try:
        yield
    finally:
        _check_after_request.reset(token)
    # close() leaves the status as it was, whereas commit() and rollback() reset it.
    if any(one.closed and one.status == _PSYCOPG2_STATUS_BEGIN for one in connections):
        raise NoTransaction(_DISCARDED)


def _leave_psycopg2_scope(connection: Any, guard: _Guard) -> None:
    """Fall back to a later check or a warning: a C type's methods are read-only."""
    writes = complete(connection, guard.writes(connection))
    guard.tables.clear()
    if not writes.to_outbox or writes.elsewhere:
        return
    later = _check_after_request.get(None)
    if later is not None:
        later.append(connection)
    else:
        _log.warning(
            "tasks_in() ended in a transaction that holds only tasks or events, which"
            " are lost unless it commits. %s",
            _REMEDY,
        )


def _guard(connection: Any) -> _Guard:
    if connection not in _guards:
        _guards[connection] = _Guard(connection)
    return _guards[connection]


def _unwrapped(connection: Any) -> Any:
    """Return the object behind a scoped session or ``django.db.connection``."""
    if hasattr(connection, "registry"):
        return connection()
    if hasattr(connection, "in_atomic_block"):
        from django.db import connections

        return connections[connection.alias]
    return connection


def _is_session(connection: Any) -> bool:
    return hasattr(connection, "identity_map")


def _owns_transaction(connection: Any) -> bool:
    """Return whether closing the connection is what would end its transaction."""
    if hasattr(connection, "in_atomic_block"):
        return not connection.in_atomic_block and not connection.autocommit
    if _is_session(connection):
        # A session that is bound to a connection leaves the commit to that connection.
        return not hasattr(connection.bind, "in_transaction")
    return hasattr(connection, "commit")


def _written_tables(outboxes: set[str]) -> Steps[_Writes]:
    rows = yield Query(_WRITTEN_TABLES, (sorted(outboxes),))
    is_outbox = {bool(row[0]) for row in rows}
    return _Writes(to_outbox=True in is_outbox, elsewhere=False in is_outbox)


def _with_unflushed(connection: Any, writes: _Writes) -> _Writes:
    """Add the changes that a session has not sent to the database yet."""
    if not _is_session(connection):
        return writes
    from walferry.sqlalchemy_row import PendingRow

    changed = [*connection.new, *connection.dirty, *connection.deleted]
    is_outbox = {isinstance(one, PendingRow) for one in changed}
    return _Writes(
        writes.to_outbox or True in is_outbox, writes.elsewhere or False in is_outbox
    )


async def _result(value: Any) -> None:
    if inspect.isawaitable(value):
        await value
