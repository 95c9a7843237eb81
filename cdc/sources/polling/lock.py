"""A relay's lock, held by an open transaction so that it works through a pooler.

It has the key of :mod:`cdc.relay.lock`, so it also excludes a relay that reads a slot.
No statement in the transaction has parameters: their portal would keep a snapshot, and
hold back VACUUM for as long as the relay runs.
"""

from __future__ import annotations

import asyncio
import struct
import time
from typing import TYPE_CHECKING, Final

from cdc.errors import StreamLost
from cdc.relay.lock import confirm_lock, key_of
from cdc.relay.slot_ownership import HeldSlot

if TYPE_CHECKING:
    from slots.postgres.pooled import PooledConnection

_RETRY_S: Final = 0.2
_HEARTBEATS: Final = 6
"""Per lease period."""


class TransactionLock:
    """Postgres releases it once its holder has been silent for ``lease_s``."""

    _held: HeldSlot

    def __init__(self, connection: PooledConnection, name: str, lease_s: float) -> None:
        self._connection = connection
        self._key = key_of(name)
        self._lease_s = lease_s

    async def take(self, wait_s: float) -> bool:
        """Try for up to ``wait_s``; tell whether the lock was acquired."""
        connection, deadline = self._connection, time.monotonic() + wait_s
        limit = f"{round(self._lease_s * 1000)}ms"
        await connection.configure({"idle_in_transaction_session_timeout": limit})
        while True:
            await connection.run("BEGIN ISOLATION LEVEL READ COMMITTED")
            self._held = HeldSlot(connection.pgconn.socket, self._lease_s)
            query = b"SELECT pg_try_advisory_xact_lock(%d)" % self._key
            if await connection.row(query) == (True,):
                return True
            await connection.run("ROLLBACK")
            if time.monotonic() >= deadline:
                return False
            await asyncio.sleep(_RETRY_S)

    async def announce(self) -> None:
        """Show standbys and `cdc status` that the holder now publishes."""
        halves = struct.unpack("!ii", struct.pack("!q", self._key))
        await self._connection.run(b"SELECT pg_try_advisory_xact_lock(%d, %d)" % halves)

    async def keep(self) -> None:
        """Send heartbeats until cancelled; raise ServerUnavailable if one fails."""
        while True:
            await asyncio.sleep(self._lease_s / _HEARTBEATS)
            await self.confirm()

    async def confirm(self) -> None:
        """Ask the server whether the lock is still ours, which extends the lease."""
        self.check()
        # The lease runs from the moment of sending, but only an answer proves it.
        extended = HeldSlot(self._connection.pgconn.socket, self._lease_s)
        await confirm_lock(self._connection)
        self._held = extended

    def check(self) -> None:
        """Raise StreamLost if another relay may have the lock by now; never waits."""
        try:
            self._held.check()
        except StreamLost as exc:
            raise StreamLost(
                "this relay has lost its lock: the connection was closed, or silent"
                f" for {self._lease_s:g} s (CDC_POLLING__LEASE_S)"
            ) from exc
