"""A connection that keeps no session state, so it works through a transaction pooler.

PgBouncer in transaction mode rejects or ignores start-up options, and hands a server
session to other clients between two transactions. So our settings are applied with
``SET LOCAL``, and a single statement gets a transaction of its own to carry them.
"""

from __future__ import annotations

import asyncio
import re
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Any, Final, Self

import psycopg
from psycopg import sql
from psycopg.pq import TransactionStatus

from slots.errors import ServerUnavailable
from slots.postgres.connection import Connection

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Mapping

    from psycopg.rows import TupleRow

_BEGIN: Final = re.compile(rb"\s*BEGIN\b", re.IGNORECASE)
_NOT_TRANSACTIONAL: Final = re.compile(
    rb"\s*(COMMIT|ROLLBACK|(CREATE|DROP|REINDEX) INDEX CONCURRENTLY"
    rb"|ALTER TABLE .* CONCURRENTLY\s*$)",
    re.IGNORECASE | re.DOTALL,
)
_POOLER_REMEDY: Final = (
    "with a pooler, check that it is not paused and has a free server connection"
    f" (PgBouncer: SHOW DATABASES, SHOW POOLS); otherwise {ServerUnavailable.hint}"
)


class PooledConnection(Connection):
    """Applies its settings to each transaction instead of the session."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.cursor_factory = _Cursor
        self.turn = asyncio.Lock()
        self._settings: dict[str, str] = {}
        self._set_local = self._set_config = b""

    async def configure(self, settings: Mapping[str, str]) -> dict[str, str]:
        """Change settings for this and later transactions; return the old values."""
        before = {name: self._settings.get(name, "") for name in settings}
        self._settings |= settings
        # Not set_config(): SET TRANSACTION SNAPSHOT must come before any query.
        self._set_local = b"".join(
            sql.SQL("SET LOCAL {} = {};")
            .format(sql.Identifier(name), value)
            .as_bytes(self)
            for name, value in self._settings.items()
        )
        # One statement is cheaper, which matters for a query that runs all the time.
        self._set_config = b"SELECT %b;" % b",".join(
            sql.SQL("pg_catalog.set_config({}, {}, true)")
            .format(name, value)
            .as_bytes(self)
            for name, value in self._settings.items()
        )
        async with self.turn, self.within(None):
            await self.apply_settings()
        return before

    @asynccontextmanager
    async def within(self, limit_s: float | None) -> AsyncIterator[None]:
        """Apply a timeout; if the server does not respond, also hint at the pooler."""
        try:
            async with super().within(limit_s):
                yield
        except ServerUnavailable as exc:
            if exc.hint == ServerUnavailable.hint:
                exc.hint = _POOLER_REMEDY
            raise

    async def apply_settings(self) -> None:
        """Apply the settings to the open transaction, if there is one."""
        if self.pgconn.transaction_status == TransactionStatus.INTRANS:
            await self._send(self._set_local)

    def with_settings(self, query: bytes) -> bytes:
        """Return a simple query that runs as one transaction with the settings."""
        isolation = b"SET TRANSACTION ISOLATION LEVEL READ COMMITTED;"
        return isolation + self._set_config + query

    async def script(self, query: bytes) -> list[TupleRow]:
        """Run a query without parameters in one round trip; return its rows."""
        async with self.turn, self.within(None):
            cursor = await self._send(self.with_settings(query))
            await cursor.set_result(-1)
            return await cursor.fetchall()

    @asynccontextmanager
    async def transaction(
        self, *args: Any, **kwargs: Any
    ) -> AsyncIterator[psycopg.AsyncTransaction]:
        """Open a transaction block with the settings applied."""
        async with super().transaction(*args, **kwargs) as block:
            await self.apply_settings()
            yield block

    @asynccontextmanager
    async def single_statement(self) -> AsyncIterator[None]:
        """Emulate autocommit for the statement that runs in the block."""
        await self._send(b"BEGIN ISOLATION LEVEL READ COMMITTED;" + self._set_local)
        try:
            yield
        except BaseException:
            with suppress(psycopg.Error):
                await self._send(b"ROLLBACK")
            raise
        await self._send(b"COMMIT")

    async def _send(self, query: bytes) -> psycopg.AsyncCursor[TupleRow]:
        return await psycopg.AsyncCursor(self).execute(query)


class _Cursor(psycopg.AsyncCursor[Any]):
    """Makes sure that every statement runs with its connection's settings."""

    _conn: PooledConnection

    async def execute(self, query: Any, params: Any = None, **options: Any) -> Self:
        connection = self._conn
        async with connection.turn:
            text = _as_bytes(query, connection)
            is_idle = connection.pgconn.transaction_status == TransactionStatus.IDLE
            if not is_idle or _NOT_TRANSACTIONAL.match(text):
                await super().execute(text, params, **options)
            elif _BEGIN.match(text):
                await super().execute(text, params, **options)
                await connection.apply_settings()
            else:
                async with connection.single_statement():
                    await super().execute(text, params, **options)
        return self


def _as_bytes(query: str | bytes | sql.Composable, connection: Connection) -> bytes:
    if isinstance(query, sql.Composable):
        return query.as_bytes(connection)
    return query.encode() if isinstance(query, str) else query
