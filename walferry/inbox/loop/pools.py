"""Gives each concurrent handler a database connection of its own."""

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

from walferry.errors import UsageError
from walferry.transactions import is_pool

_PSYCOPG_DEFAULT_SIZE: Final = 4
_log: Final = logging.getLogger("walferry.inbox")


def for_workers(database: Any, concurrency: int) -> Any:
    """Return the form of ``database`` that workers can share; warn if it is small."""
    if _is_django(database):
        from django.db import connections
        from django.utils.connection import ConnectionProxy

        database = ConnectionProxy(connections, database.alias)  # type: ignore[assignment, unused-ignore]
    elif (shared := _single_connection(database)) is not None:
        raise UsageError(
            f"concurrent handlers cannot share one {type(shared).__name__}: pass a"
            " pool, an engine, a sessionmaker with an engine, or Django's connection"
        )
    # One more, for the work on stored events and for a handler that borrows a second.
    if (size := _size(database)) is not None and size <= concurrency:
        _log.warning(
            "concurrency=%d needs a pool of at least %d connections, but this one has"
            " %d, so handlers will wait for them",
            *(concurrency, concurrency + 1, size),
        )
    return database


class ThreadConnections:
    """Does for a worker thread's Django connections what a request's end would."""

    def __init__(self, database: Any) -> None:
        self._database = database
        self._is_django = _is_django(database)
        self._losses = 0
        self._seen = threading.local()

    @contextmanager
    def lent(self) -> Iterator[None]:
        """Surround one piece of work."""
        if not self._is_django:
            yield
            return
        # After one thread has lost its connection, each of the others would fail a try.
        if getattr(self._seen, "losses", 0) != (losses := self._losses):
            self._seen.losses = losses
            self.close()
        kept = self._database.connection
        try:
            yield
        finally:
            if getattr(kept, "closed", False):
                self._losses += 1
            self.close(only_pooled=True)

    def close(self, *, only_pooled: bool = False) -> None:
        if not self._is_django:
            return
        from django.db import connections

        for one in connections.all(initialized_only=True):
            if not only_pooled or one.settings_dict["OPTIONS"].get("pool"):
                with suppress(Exception):  # Django forgets the connection all the same
                    one.close()


def _is_django(database: Any) -> bool:
    return hasattr(database, "settings_dict")


def _engine(database: Any) -> Any:
    """Return what a sessionmaker is bound to, and anything else unchanged."""
    return getattr(database, "kw", {}).get("bind") or database


def _single_connection(database: Any) -> Any:
    """Return what all workers would share, or None if each gets its own."""
    if not is_pool(engine := _engine(database)):
        return engine
    pool = getattr(engine, "pool", None)
    return pool if type(pool).__name__ == "StaticPool" else None


def _size(database: Any) -> int | None:
    """Return the most connections that a pool lends at once, if that is known."""
    if _is_django(database):
        if not (options := database.settings_dict["OPTIONS"].get("pool")):
            return None
        sizes = {} if options is True else options
        return int(
            sizes.get("max_size") or sizes.get("min_size", _PSYCOPG_DEFAULT_SIZE)
        )
    if hasattr(database, "get_max_size"):  # asyncpg
        return int(database.get_max_size())
    if hasattr(database, "max_size"):  # psycopg
        return int(database.max_size)
    pool: Any = getattr(_engine(database), "pool", None)
    overflow = getattr(
        pool, "_max_overflow", -1
    )  # SQLAlchemy has no public name for it
    return None if overflow < 0 else int(pool.size() + overflow)
