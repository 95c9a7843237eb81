"""Translates psycopg's errors into SlotError subclasses by SQLSTATE."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

import psycopg

from slots.errors import (
    AuthenticationRefused,
    DatabaseMissing,
    PermissionDenied,
    QueryInterrupted,
    ServerRefused,
    ServerUnavailable,
    SlotBusy,
    SlotError,
    SlotMissing,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

TOO_MANY_CONNECTIONS_REMEDY: Final = (
    "raise max_connections or max_wal_senders, or the CONNECTION LIMIT if a role or"
    " database has reached it; or close connections"
)
_LIMIT: Final = "raise that limit, for this role or on the server"
_NO_PLUGIN: Final = (
    "install the plugin on the server, or use pgoutput, which is built in"
)

# The first match wins. An invalidated slot has no SQLSTATE of its own: 55000 covers
# several states, and its message varies with version and language. Callers that need to
# know must query pg_replication_slots.
_BY_SQLSTATE: Final[tuple[tuple[str, type[SlotError], str | None], ...]] = (
    ("28", AuthenticationRefused, None),
    ("3D000", DatabaseMissing, None),
    ("42501", PermissionDenied, None),
    ("42704", SlotMissing, None),
    ("55006", SlotBusy, None),
    ("08", ServerUnavailable, None),
    ("57P", ServerUnavailable, None),
    ("53300", ServerUnavailable, TOO_MANY_CONNECTIONS_REMEDY),
    ("53400", ServerRefused, _LIMIT),
    ("53", ServerUnavailable, None),
    ("58030", ServerUnavailable, None),
    ("58P01", ServerRefused, _NO_PLUGIN),
    ("57014", QueryInterrupted, None),
    ("55P03", QueryInterrupted, None),
    ("40P01", QueryInterrupted, None),
    ("0A000", ServerRefused, "the server does not support this; check its version"),
    ("", ServerRefused, None),
)
_REFUSED_BY_DRIVER: Final = (
    psycopg.DataError,
    psycopg.NotSupportedError,
    psycopg.ProgrammingError,
)
_LIBPQ_GUESS: Final = " This probably means"


@contextmanager
def translated() -> Iterator[None]:
    """Re-raise a psycopg error from the block as the SlotError for its SQLSTATE."""
    try:
        yield
    except psycopg.Error as exc:
        raise _translate(exc) from exc


def _translate(exc: psycopg.Error) -> SlotError:
    text = _line(exc.diag.message_primary or str(exc))
    if exc.diag.message_detail:
        text = f"{text} ({_line(exc.diag.message_detail)})"
    if exc.sqlstate is None:
        # psycopg rejected a value or a query, so retrying cannot help.
        if isinstance(exc, _REFUSED_BY_DRIVER):
            return ServerRefused(f"{type(exc).__name__}: {text}")
        # libpq's guess at the cause adds nothing to "connection lost".
        return ServerUnavailable(f"connection lost: {text.partition(_LIBPQ_GUESS)[0]}")
    error_class, hint = next(
        (error_class, hint)
        for prefix, error_class, hint in _BY_SQLSTATE
        if exc.sqlstate.startswith(prefix)
    )
    hint = _line(exc.diag.message_hint or "") or hint
    return error_class(text, hint=hint, sqlstate=exc.sqlstate)


def _line(text: str) -> str:
    return " ".join(text.split())
