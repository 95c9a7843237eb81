"""Tells failures that pass by themselves from failures that an event causes.

Drivers are recognized by their error attributes and class names; none is imported.
"""

from __future__ import annotations

from traceback import walk_tb
from typing import TYPE_CHECKING, Final

from walferry.errors import PermanentError, TransientError

if TYPE_CHECKING:
    from collections.abc import Iterator

# SQLSTATE codes and classes, from appendix A of the Postgres manual.
_DISCONNECTED: Final = (
    *("08000", "08001", "08003", "08004", "08006", "08007"),  # connection_exception
    "57P",  # shutdown, crash, startup
    "25P03",  # idle_in_transaction_session_timeout
    "25P04",  # transaction_timeout
)
_BUSY: Final = (
    "40001",  # serialization_failure
    "40P01",  # deadlock_detected
    "55P03",  # lock_not_available
    "57014",  # query_canceled, as by statement_timeout
    "53",  # insufficient_resources
    "25006",  # read_only_sql_transaction, as during a failover
)


def causes(error: object) -> Iterator[BaseException]:
    """Yield an error and those that it was raised from, outermost first."""
    seen = set()
    while isinstance(error, BaseException) and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__


def is_permanent(error: object) -> bool:
    """Return whether the handler has said that retrying is pointless."""
    return isinstance(_mark(error), PermanentError)


def is_transient(error: object) -> bool:
    """Return whether a retry can succeed without any change to the event."""
    if (mark := _mark(error)) is not None:
        return isinstance(mark, TransientError)
    return is_disconnect(error) or any(map(_is_busy, causes(error)))


def is_disconnect(error: object) -> bool:
    """Return whether a database connection was lost or could not be opened."""
    return any(map(_is_disconnect, causes(error)))


def _mark(error: object) -> BaseException | None:
    marks = (TransientError, PermanentError)
    return next((one for one in causes(error) if isinstance(one, marks)), None)


def _is_busy(error: BaseException) -> bool:
    if type(error).__name__ == "TimeoutError":
        # SQLAlchemy's pool timeout, or asyncpg's command_timeout.
        return _library(error) == "sqlalchemy" or _passed_through_asyncpg(error)
    return _sqlstate(error).startswith(_BUSY)


def _is_disconnect(error: BaseException) -> bool:
    if getattr(error, "connection_invalidated", False):  # SQLAlchemy
        return True
    if sqlstate := _sqlstate(error):
        return sqlstate.startswith(_DISCONNECTED)
    if _library(error) not in {"psycopg", "psycopg2", "asyncpg"}:
        return isinstance(error, ConnectionError) and _passed_through_asyncpg(error)
    # InterfaceError also stands for mistakes such as a wrong number of arguments.
    kind, text = type(error).__name__, str(error)
    is_gone = "connection" in text and ("closed" in text or "released" in text)
    return kind == "OperationalError" or (kind == "InterfaceError" and is_gone)


def _sqlstate(error: BaseException) -> str:
    return str(getattr(error, "sqlstate", None) or getattr(error, "pgcode", None) or "")


def _library(error: BaseException) -> str:
    return type(error).__module__.partition(".")[0]


def _passed_through_asyncpg(error: BaseException) -> bool:
    """Tell asyncpg's built-in exceptions from those of the handler's other calls."""
    return any(
        frame.f_globals.get("__name__", "").startswith("asyncpg.")
        for frame, _ in walk_tb(error.__traceback__)
    )
