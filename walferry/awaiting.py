"""Makes a SQLAlchemy commit raise if a call such as ``emit()`` was not awaited.

The ``await`` is easily forgotten beside ``session.add()``, which needs none. The call
then only creates a coroutine, and Python merely warns. So the session refuses to commit
from the call until that coroutine starts, or the whole transaction rolls back. Waiting
for the coroutine to be discarded would not do, because ``event_id = emit(...)`` keeps
it alive.

A session has events for this. Those of a connection slow down every statement, so two
of its methods are replaced for that moment. The drivers offer no hook, and a COMMIT in
SQL or a two-phase commit passes none, so those go unnoticed.
"""

from collections import deque
from collections.abc import Callable
from functools import cache, partial
from typing import Any, Final
from weakref import WeakKeyDictionary

from walferry.connections import Steps, class_names
from walferry.errors import UsageError
from walferry.private_names import private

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


def _forget(watched: Any) -> None:
    """Let a connection or session commit again."""
    _unstarted[watched].clear()
    for name in _REPLACEMENTS:
        vars(watched).pop(name, None)


def _watch_scoped_session(scoped: Any) -> list[Any]:
    return _watch_session(scoped())


def _watch_session(given: Any) -> list[Any]:
    session = given.sync_session
    if session not in _unstarted:
        _unstarted[session] = set()
        _listen(session.dispatch, "before_commit", _before_commit)
        _listen(session.dispatch, "after_transaction_end", _after_transaction)
    # The owner of a connection that the session wraps may commit without it.
    if hasattr(session.bind, "in_transaction"):
        return [session, _watch_connection(session.bind)]
    return [session]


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


def _watch_async_connection(given: Any) -> list[Any]:
    connection = given.sync_connection  # None until it has been started
    return [] if connection is None else [_watch_connection(connection)]


def _watch_connection(connection: Any) -> Any:
    for name, method in _REPLACEMENTS.items():
        private(connection, name, "SQLAlchemy")  # nothing would call a renamed one
        setattr(connection, name, partial(method, connection))
    return connection


def _refuse_commit(connection: Any) -> None:
    _roll_back(connection)  # SQLAlchemy assumes that a failed commit has done so
    raise UsageError(_NOT_AWAITED)


def _roll_back(connection: Any) -> None:
    _forget(connection)
    connection._rollback_impl()  # noqa: SLF001 - its own again


_REPLACEMENTS: Final = {"_commit_impl": _refuse_commit, "_rollback_impl": _roll_back}
_WATCHERS: Final[dict[str, Callable[[Any], list[Any]]]] = {
    "sqlalchemy.AsyncConnection": _watch_async_connection,
    "sqlalchemy.AsyncSession": _watch_session,
    "sqlalchemy.async_scoped_session": _watch_scoped_session,
}
