"""Finds the engine on which a SQLAlchemy session writes, if it has several.

A session has a transaction on each engine, and commits them one after another. An event
on another engine than its change would be stored even if the change then fails.
"""

from collections.abc import Callable
from functools import partial
from itertools import chain
from typing import Any, Final

from walferry.errors import UsageError
from walferry.private_names import private

_HAS_WRITTEN: Final = "SELECT pg_catalog.pg_current_xact_id_if_assigned() IS NOT NULL"
_ELSEWHERE: Final = (
    "this session's changes are on another engine than its event or task would be, so"
    " one could be stored without the other. Flush, and instead of the session pass the"
    ' connection of the changed model: session.connection(bind_arguments={"mapper":'
    " Order}). If get_bind() sends that call to a reader, name the engine:"
    ' bind_arguments={"bind": engine}'
)


def as_in_flush[T](session: Any, call: Callable[..., T], *arguments: object) -> T:
    """Make a call for which the session chooses its writer, and does not autoflush.

    SQLAlchemy's manual has ``get_bind()`` tell writes from reads by ``_flushing``.
    Passing it an INSERT would not do: some sessions take any statement for a read.
    """
    was_flushing = private(session, "_flushing", "SQLAlchemy")
    session._flushing = True  # noqa: SLF001
    try:
        return call(*arguments)
    finally:
        session._flushing = was_flushing  # noqa: SLF001


def has_one_engine(session: Any) -> bool:
    """Return whether a synchronous session has neither binds nor its own get_bind()."""
    has_binds = getattr(session, "binds", True)  # SQLAlchemy 2.0 does not tell
    return not has_binds and session.get_bind.__module__ == "sqlalchemy.orm.session"


def writer_of(session: Any) -> Any:
    """Return the connection on which a synchronous session writes by default."""
    if has_one_engine(session):
        return session.connection()
    bind = as_in_flush(session, session.get_bind)
    return session.connection(bind_arguments={"bind": bind})


def require_changes_on(connection: Any, session: Any, besides: Any = ()) -> None:
    """Raise UsageError if a session has changes, but only on other connections.

    ``connection`` is in a Postgres transaction. Objects of the class ``besides`` do not
    count as changes.
    """
    # The public sets are copies, which would make a loop of emit() calls quadratic.
    new = private(session, "_new", "SQLAlchemy")
    deleted = private(session, "_deleted", "SQLAlchemy")
    modified = private(session.identity_map, "_modified", "SQLAlchemy")
    has_others = False
    for state in chain(modified, deleted, new):
        if issubclass(state.class_, besides):
            continue
        # A sharded session chooses by the object, as its flush does.
        by = {"instance": state.obj()} if session.connection_callable else {}
        bind = as_in_flush(session, partial(session.get_bind, state.mapper, **by))
        if bind.engine is connection.engine:
            return
        has_others |= (
            state.pending or state in deleted or session.is_modified(state.obj())
        )
    used = private(session.get_transaction(), "_connections", "SQLAlchemy")
    others = {
        other
        for other, *_ in used.values()
        if other is not connection and other.dialect.name == connection.dialect.name
    }
    # Only Postgres knows of flushed objects that are gone, and of plain SQL.
    if (
        (has_others or others)
        and not session.twophase
        and not _has_written(connection)
        and (has_others or any(map(_has_written, others)))
    ):
        raise UsageError(_ELSEWHERE)


def _has_written(connection: Any) -> bool:
    return not connection.invalidated and bool(
        connection.exec_driver_sql(_HAS_WRITTEN).scalar()
    )
