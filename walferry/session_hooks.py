"""Finds the transaction of a task that one of SQLAlchemy's event hooks sends.

In ``with session.begin(), tasks_in(session)``, the commit and its flush run after
``tasks_in()`` has ended. Their hooks still belong to the transaction, whereas other
code after the block does not. The call stack tells the two apart; a listener of ours
could not, because it would run after the service's own.
"""

from __future__ import annotations

import sys
import weakref
from typing import Any, Final

from walferry.callers import calling_object

# An AsyncSession runs these in a greenlet, where its synchronous session can query.
_RUN_HOOKS: Final = frozenset({"flush", "commit", "rollback", "close"})

# For each synchronous session, weak references to the transaction that outlived
# tasks_in() and to the session as it was passed in.
_outlived: Final[weakref.WeakKeyDictionary[Any, tuple[Any, Any]]] = (
    weakref.WeakKeyDictionary()
)


def is_session(connection: Any) -> bool:
    return hasattr(connection, "identity_map")


def sync_session(connection: Any) -> Any:
    """Return the session behind an ``AsyncSession``, and anything else unchanged."""
    return getattr(connection, "sync_session", connection)


def resolved(connection: Any) -> Any:
    """Unwrap a SQLAlchemy ``scoped_session``; return any other object unchanged.

    Returns None if the scope has no session yet. Creating one here could create it in
    the wrong thread.
    """
    if not hasattr(connection, "registry"):
        return connection
    return connection() if connection.registry.has() else None


def can_commit(session: Any) -> bool:
    """Return whether a session has a transaction that has neither failed nor ended.

    ``in_transaction()`` is still true in an ``after_commit`` hook.
    """
    transaction = sync_session(session).get_transaction()
    return transaction is not None and bool(transaction.is_active)


def keep_for_hooks(connection: Any) -> None:
    """Remember a SQLAlchemy session's open transaction as ``tasks_in()`` ends.

    Tasks that its event hooks send during a later flush or commit can then still join
    that transaction.
    """
    connection = resolved(connection)
    if is_session(connection) and can_commit(connection):
        session = sync_session(connection)
        transaction = session.get_transaction()
        _outlived[session] = weakref.ref(transaction), weakref.ref(connection)


def session_in_hook() -> Any:
    """Return the SQLAlchemy ``Session`` whose event hook is running, or None."""
    if "sqlalchemy.orm.session" not in sys.modules:
        return None
    caller = calling_object("sqlalchemy.orm.session", _RUN_HOOKS)
    return getattr(caller, "session", caller)  # a SessionTransaction has one


def kept_session(session: Any) -> Any:
    """Return the object that an ended ``tasks_in()`` block was given for ``session``.

    That object is either ``session`` itself or the ``AsyncSession`` that wraps it.
    :func:`keep_for_hooks` saves the object when the block ends. Returns None if there
    was no such block, or if the block's transaction is no longer open.
    """
    if session not in _outlived or not can_commit(session):
        return None
    transaction, given = _outlived[session]
    return given() if transaction() is session.get_transaction() else None
