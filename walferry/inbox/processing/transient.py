"""Distinguishes transient failures from those that an event causes.

Drivers are recognized by their error attributes and class names; none is imported.
"""

import re
from collections.abc import Iterator
from traceback import walk_tb
from types import TracebackType
from typing import Final

from walferry.errors import PermanentError, TransientError

# SQLSTATE codes and classes, from appendix A of the Postgres manual.
_DISCONNECTED: Final = (
    *("08000", "08001", "08003", "08004", "08006", "08007"),  # connection_exception
    "57P",  # shutdown, crash, startup
    "25P03",  # idle_in_transaction_session_timeout
    "25P04",  # transaction_timeout
)
_READ_ONLY: Final = "25006"  # read_only_sql_transaction, as during a failover
_LOCK_CONFLICT: Final = (
    "40P01",  # deadlock_detected
    "55P03",  # lock_not_available
)
_BUSY: Final = (
    *_LOCK_CONFLICT,
    "40001",  # serialization_failure
    "57014",  # query_canceled, as by statement_timeout
    "53",  # insufficient_resources
    _READ_ONLY,
)
# What a pooler sends when it has no server. Postgres also uses these codes for errors
# that a statement causes, but then their severity is not FATAL.
_FROM_POOLER: Final = {
    "08P01",  # protocol_violation: PgBouncer's default, as for query_wait_timeout
    "58000",  # system_error: PgCat and Odyssey
    "XX000",  # internal_error: Supavisor
}
# psycopg reports libpq's limit on a statement's parameters like a lost connection: as
# an OperationalError without a SQLSTATE. libpq's part of the text may be translated.
_TOO_MANY_PARAMETERS: Final = re.compile(r"sending [\w ]+ failed: .*\b65535\b")


def causes(error: object) -> Iterator[BaseException]:
    """Yield an error and those that it wraps, outermost first.

    An error that is raised inside an ``except`` block counts as wrapping, even without
    ``from``. An error that an outer caller happened to be handling is not included.
    """
    seen, frames = set(), set[object]()
    while isinstance(error, BaseException) and id(error) not in seen:
        seen.add(id(error))
        frames.update(frame for frame, _ in walk_tb(error.__traceback__))
        yield error
        # A traceback begins at the frame that caught the error.
        caught = error.__context__ and error.__context__.__traceback__
        is_wrapped = isinstance(caught, TracebackType) and caught.tb_frame in frames
        error = error.__cause__ or (error.__context__ if is_wrapped else None)


def is_permanent(error: object) -> bool:
    """Return whether the handler raised PermanentError, which rules out a retry."""
    return isinstance(_decisive(error), PermanentError)


def is_transient(error: object) -> bool:
    """Return whether a retry can succeed without any change to the event."""
    return _decisive(error) is not None and not is_permanent(error)


def is_disconnect(error: object) -> bool:
    """Return whether a database connection was lost or could not be opened."""
    return any(map(_is_disconnect, causes(error)))


def is_read_only(error: object) -> bool:
    """Return whether the server has refused a write."""
    return any(_sqlstate(cause) == _READ_ONLY for cause in causes(error))


def is_lock_conflict(error: object) -> bool:
    """Return whether a statement has ended in a lock timeout or a deadlock."""
    return any(_sqlstate(cause) in _LOCK_CONFLICT for cause in causes(error))


def _decisive(error: object) -> BaseException | None:
    """Return the exception in an error's chain that decides whether to retry.

    This is the outermost exception that is known to be either transient or permanent.
    Returns None if the chain has no such exception.
    """
    for cause in causes(error):
        is_marked = isinstance(cause, TransientError | PermanentError)
        if is_marked or _is_busy(cause) or _is_disconnect(cause):
            return cause
    return None


def _is_busy(error: BaseException) -> bool:
    if type(error).__name__ == "TimeoutError":
        # SQLAlchemy's pool timeout, or asyncpg's command_timeout.
        return _library(error) == "sqlalchemy" or _passed_through_asyncpg(error)
    if _library(error) == "psycopg_pool":
        return type(error).__name__ in {"PoolTimeout", "TooManyRequests"}
    return _sqlstate(error).startswith(_BUSY)


def _is_disconnect(error: BaseException) -> bool:
    if getattr(error, "connection_invalidated", False):  # SQLAlchemy
        return True
    if sqlstate := _sqlstate(error):
        is_from_pooler = sqlstate in _FROM_POOLER and _severity(error) == "FATAL"
        return is_from_pooler or sqlstate.startswith(_DISCONNECTED)
    if _library(error) not in {"psycopg", "psycopg2", "asyncpg"}:
        # Not only ConnectionError: a restarting server's name may not resolve.
        return isinstance(error, OSError) and _passed_through_asyncpg(error)
    # InterfaceError also stands for mistakes such as a wrong number of arguments.
    kind, text = type(error).__name__, str(error)
    if _TOO_MANY_PARAMETERS.match(text):
        return False
    is_gone = "connection" in text and ("closed" in text or "released" in text)
    has_failed = kind in {"OperationalError", "ConnectionTimeout"}
    # asyncpg, between the server's last message and the closing of its socket.
    is_ending = kind == "InternalClientError" and "cannot switch to state" in text
    return has_failed or is_ending or (kind == "InterfaceError" and is_gone)


def _sqlstate(error: BaseException) -> str:
    return str(getattr(error, "sqlstate", None) or getattr(error, "pgcode", None) or "")


def _severity(error: BaseException) -> object:
    return getattr(getattr(error, "diag", error), "severity", None)


def _library(error: BaseException) -> str:
    return type(error).__module__.partition(".")[0]


def _passed_through_asyncpg(error: BaseException) -> bool:
    """Return whether asyncpg raised an error, rather than other code in the handler.

    asyncpg raises built-in exception types, so only the traceback shows this.
    """
    return any(
        frame.f_globals.get("__name__", "").startswith("asyncpg.")
        for frame, _ in walk_tb(error.__traceback__)
    )
