"""The lock of a relay's name: one relay of a name leads, the others wait for it.

It is held on the replication connection, where the server takes it from a frozen holder
by itself: before the stream by ``idle_session_timeout``, in the stream by
``wal_sender_timeout``. On an ordinary connection it would last as long as the machine
answers keepalives.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from psycopg import sql

from slots.errors import ServerUnavailable, SlotError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Coroutine

    from slots.postgres import Connection

IDLE_LIMIT_S: Final = 60
"""The server ends a connection with the lock that is silent for so long."""

_PAUSE_S: Final = 0.2
"""Between two attempts: each costs the server 0.2 ms of a processor."""

_ANSWER_LIMIT_S: Final = 10.0
"""Together with the pause between two questions to the holder's connection it is less
than what the server waits before it gives the lock up."""

# pg_locks shows the halves of the key as oids. A relay that polls also locks the halves
# as a pair (objsubid 2) once it publishes. Its locks move between two sessions, so
# pg_locks is read only once.
_HOLDER: Final = """
WITH locks AS MATERIALIZED (
    SELECT pid, objsubid FROM pg_catalog.pg_locks
     WHERE locktype = 'advisory' AND granted AND classid = %s::oid AND objid = %s::oid
       AND database = (SELECT oid FROM pg_catalog.pg_database
                        WHERE datname = pg_catalog.current_database()))
SELECT l.pid, a.application_name, a.client_addr::text AS address,
       EXISTS (SELECT FROM pg_catalog.pg_replication_slots s
                WHERE s.active_pid = l.pid)
       OR EXISTS (SELECT FROM locks WHERE objsubid = 2) AS streams
  FROM locks l LEFT JOIN pg_catalog.pg_stat_activity a ON a.pid = l.pid
 WHERE l.objsubid = 1 ORDER BY l.pid
"""


@dataclass(frozen=True, slots=True)
class LockHolder:
    """Who has the lock of a relay's name.

    Attributes:
        streams: from a slot. An operator's command does not, nor does a relay that is
            starting.

    """

    pid: int
    application_name: str | None
    address: str | None
    streams: bool

    def __str__(self) -> str:
        """Name it as messages do."""
        application = self.application_name or "unnamed"
        return f"pid {self.pid} ({application}, {self.address or 'local'})"


async def take_lock(replication: Connection, name: str, *, wait_s: float) -> bool:
    """Take the lock of a relay's name for this connection; tell whether it was free.

    It is asked for again and again: a session that waited for it in the server would
    hold a snapshot, and keep VACUUM from removing rows.
    """
    deadline = time.monotonic() + wait_s
    limit = sql.SQL("SET idle_session_timeout = {}").format(IDLE_LIMIT_S * 1000)
    await replication.run(limit, limit_s=_ANSWER_LIMIT_S)
    taking = sql.SQL("SELECT pg_catalog.pg_try_advisory_lock({})").format(
        sql.Literal(key_of(name))
    )
    while await replication.row(taking, limit_s=_ANSWER_LIMIT_S) != (True,):
        if time.monotonic() >= deadline:
            return False
        await asyncio.sleep(_PAUSE_S)
    return True


async def lock_holder(connection: Connection, name: str) -> LockHolder | None:
    """Return who has the lock of a relay's name, None when it is free."""
    number, half = key_of(name), (1 << 32) - 1
    halves = (number >> 32 & half, number & half)
    found = await connection.records(
        LockHolder, _HOLDER, halves, limit_s=_ANSWER_LIMIT_S
    )
    return found[0] if found else None


@asynccontextmanager
async def kept_alive(replication: Connection) -> AsyncIterator[asyncio.Task[None]]:
    """Keep the lock's connection alive with ``SELECT 1``; end the block when it is not.

    Another relay may take the lock from then on, so the block is cancelled wherever it
    is.
    """

    async def keep_alive() -> None:
        while True:
            await asyncio.sleep(IDLE_LIMIT_S / 4)
            await confirm_lock(replication)

    async with alongside(keep_alive()) as keeping:
        yield keeping


@asynccontextmanager
async def alongside(
    guard: Coroutine[Any, Any, None],
) -> AsyncIterator[asyncio.Task[None]]:
    """Run a task during the block; if it fails, cancel the block and raise that."""
    first: BaseException | None = None
    try:
        async with asyncio.TaskGroup() as group:
            keeping = group.create_task(guard, name="guard")
            yield keeping
            keeping.cancel()
    except BaseExceptionGroup as failed:
        first = failed.exceptions[0]
    if first is not None:
        raise first


async def confirm_lock(replication: Connection) -> None:
    """Raise ServerUnavailable when the connection with the lock is gone, or silent."""
    try:
        await replication.run("SELECT 1", limit_s=_ANSWER_LIMIT_S)
    except SlotError as exc:
        raise ServerUnavailable(f"this relay has lost its leader lock: {exc}") from exc


def key_of(name: str) -> int:
    """Return the lock's key, a signed 64-bit number made from the relay's name."""
    digest = hashlib.sha256(f"walferry {name}".encode()).digest()
    return int.from_bytes(digest[:8], "big", signed=True)
