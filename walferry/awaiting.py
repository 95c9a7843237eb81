"""Makes a commit raise if a call such as ``emit()`` was not awaited.

Without ``await``, the call only creates a coroutine, and Python merely warns. So its
connection refuses to commit from the call until that coroutine starts, or the whole
transaction rolls back. Waiting for the coroutine to be discarded would not do, because
``event_id = emit(...)`` keeps it alive.

A session has events for this. The drivers have none, and those of a SQLAlchemy
connection slow down every statement. asyncpg's objects take no new attributes either,
so for that moment a connection's class is a subclass of ours.

A COMMIT that is sent in SQL through SQLAlchemy or a psycopg cursor goes unnoticed, and
so does the two-phase commit of a connection.
"""

from collections import deque
from collections.abc import Callable, Generator
from functools import cache
from typing import Any, Final
from weakref import WeakKeyDictionary

from walferry.connections import class_names, driver_in_transaction
from walferry.errors import UsageError
from walferry.private_names import private
from walferry.statements import control_of
lazy from walferry.connections import Steps

_NOT_AWAITED: Final = (
    "emit(), emit_many() or cancel() was called without await, and has done nothing, so"
    " this transaction cannot commit: on an asynchronous connection or session, write"
    " 'await emit(...)'"
)

# For each connection or session, a token for each call that has not started.
_unstarted: Final[WeakKeyDictionary[Any, set[object]]] = WeakKeyDictionary()


def awaited(
    connection: Any, run: Callable[..., Any], steps: Steps[Any], *, autocommit: bool
) -> Any:
    """Call ``run`` with the other arguments; a coroutine must then be awaited."""
    kind: type = type(connection)
    if (watch := _watcher(kind)) is None:
        return run(connection, steps, autocommit=autocommit)
    token, watched = object(), watch(connection)
    for one in watched:
        _unstarted.setdefault(one, set()).add(token)

    async def emit() -> Any:  # Python's warning has this name
        for one in watched:
            tokens = _unstarted[one]
            tokens.discard(token)
            if not tokens:
                _forget(one)
        return await run(connection, steps, autocommit=autocommit)

    return emit()


@cache
def _watcher(kind: type) -> Callable[[Any], list[Any]] | None:
    """Return the function that makes a kind of connection refuse commits, if any."""
    return next(filter(None, map(_WATCHERS.get, class_names(kind))), None)


def _forget(watched: Any) -> bool:
    """Let a connection or session commit again; return whether it could not."""
    tokens = _unstarted[watched]
    was_refusing = bool(tokens)
    tokens.clear()
    if own_class := getattr(watched, "walferry_base", None):
        watched.__class__ = own_class
    return was_refusing


def _watch_scoped_session(scoped: Any) -> list[Any]:
    return _watch_session(scoped())


def _watch_session(given: Any) -> list[Any]:
    session = given.sync_session
    if session not in _unstarted:
        _unstarted[session] = set()
        _listen(session.dispatch, "before_commit", _before_commit)
        _listen(session.dispatch, "after_transaction_end", _after_transaction)
    # The owner of a connection that the session wraps may commit without it.
    wraps = hasattr(session.bind, "in_transaction")
    return [session, *_watch_connection(session.bind, is_open=wraps)]


def _listen(events: Any, name: str, hook: Callable[..., None]) -> None:
    # event.listen() would add a tenth to the CPU time of a short transaction.
    hooks = private(getattr(events, name), "for_modify", "SQLAlchemy")(events)
    hooks.listeners = deque([*hooks.listeners, hook])  # the old ones may be running


def _before_commit(session: Any) -> None:
    if _unstarted[session]:
        raise UsageError(_NOT_AWAITED)


def _after_transaction(session: Any, transaction: Any) -> None:
    if transaction.parent is None:
        _forget(session)


# These replace a connection's methods. One may start only after the connection has its
# own class again, as in asyncio.gather(), and so none can use super().
async def _execute(connection: Any, query: Any, *rest: Any, **options: Any) -> Any:
    execute = _own_class(connection).execute
    control = control_of(query) if isinstance(query, str) else None
    if control == "rollback":
        _forget(connection)
    elif control == "commit" and _forget(connection):
        await execute(connection, "ROLLBACK")
        raise UsageError(_NOT_AWAITED)
    return await execute(connection, query, *rest, **options)


def _command(
    connection: Any, sql: Any, *rest: Any, **options: Any
) -> Generator[Any, Any, Any]:
    execute = private(_own_class(connection), "_exec_command", "psycopg")
    if sql == b"ROLLBACK":
        _forget(connection)
    elif sql == b"COMMIT" and _forget(connection):
        yield from execute(connection, b"ROLLBACK")
        raise UsageError(_NOT_AWAITED)
    return (yield from execute(connection, sql, *rest, **options))


async def _commit(connection: Any) -> None:
    if _forget(connection):
        await _own_class(connection).rollback(connection)
        raise UsageError(_NOT_AWAITED)
    await _own_class(connection).commit(connection)


async def _rollback(connection: Any) -> None:
    _forget(connection)
    await _own_class(connection).rollback(connection)


def _commit_impl(connection: Any) -> None:
    if _forget(connection):
        # SQLAlchemy assumes that a failed commit has ended the transaction.
        _rollback_impl(connection)
        raise UsageError(_NOT_AWAITED)
    private(connection, "_commit_impl", "SQLAlchemy")()


def _rollback_impl(connection: Any) -> None:
    _forget(connection)
    private(connection, "_rollback_impl", "SQLAlchemy")()


# For each library, the methods through which its transactions end.
_METHODS: Final[dict[str, dict[str, Callable[..., Any]]]] = {
    "asyncpg.Connection": {"execute": _execute},
    "psycopg.AsyncConnection": {
        "execute": _execute,
        "commit": _commit,
        "rollback": _rollback,
        "_exec_command": _command,
    },
    "sqlalchemy.Connection": {
        "_commit_impl": _commit_impl,
        "_rollback_impl": _rollback_impl,
    },
}


def _own_class(connection: Any) -> Any:
    return getattr(connection, "walferry_base", None) or type(connection)


@cache
def _refusing(kind: type) -> type:
    """Return a subclass of a connection's class, which rolls back at a commit."""
    known = next(name for name in class_names(kind) if name in _METHODS)
    for method in _METHODS[known]:  # nothing would call an override of a renamed one
        private(kind, method, known.partition(".")[0])
    members = {"__slots__": (), "walferry_base": kind}
    return type(kind.__name__, (kind,), members | _METHODS[known])


def _watch_connection(connection: Any, *, is_open: bool) -> list[Any]:
    if not is_open:  # the next commit would be another transaction's
        return []
    connection.__class__ = _refusing(_own_class(connection))
    return [connection]


def _watch_sqlalchemy(given: Any) -> list[Any]:
    connection = given.sync_connection  # None until it has been started
    return _watch_connection(connection, is_open=connection is not None)


def _watch_psycopg(connection: Any) -> list[Any]:
    is_open = not connection.autocommit or driver_in_transaction(connection)
    return _watch_connection(connection, is_open=is_open)


def _watch_asyncpg(connection: Any) -> list[Any]:
    return _watch_connection(connection, is_open=connection.is_in_transaction())


def _watch_asyncpg_proxy(proxy: Any) -> list[Any]:
    connection = private(proxy, "_con", "asyncpg")  # None once it has been released
    return [] if connection is None else _watch_asyncpg(connection)


_WATCHERS: Final[dict[str, Callable[[Any], list[Any]]]] = {
    "psycopg.AsyncConnection": _watch_psycopg,
    "asyncpg.Connection": _watch_asyncpg,
    "asyncpg.PoolConnectionProxy": _watch_asyncpg_proxy,
    "sqlalchemy.AsyncConnection": _watch_sqlalchemy,
    "sqlalchemy.AsyncSession": _watch_session,
    "sqlalchemy.async_scoped_session": _watch_scoped_session,
}
