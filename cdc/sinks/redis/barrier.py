"""The durability barrier: waits until earlier writes are fsynced and replicated.

It waits for as much of that as the Redis server's configuration offers.
"""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING, Final

from cdc.errors import SinkUncertain
from cdc.sinks.redis.server import Durability
from slots.text import counted

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from cdc.sinks.redis.connection import Connection
    from cdc.sinks.redis.server import Server
    from cdc.sinks.redis.settings import RedisSettings

FSYNC_DELAY_S: Final = 2.0
"""With ``appendfsync everysec``, a write reaches a healthy disk within this time."""

_STEP_MS: Final = 1000
_TROUBLE_S: Final = 5.0


class Barrier:
    """Waits for durability on its own connection, blocking it up to 1 s at a time.

    Attributes:
        durability: what is waited for, as of the last call of :meth:`assess`.
        trouble: what a slow wait is waiting for.

    """

    def __init__(self, connection: Connection, settings: RedisSettings) -> None:
        self._connection = connection
        self._settings = settings
        self._appendfsync = ""
        self._has_waitaof = False
        self._lock = asyncio.Lock()
        self._started = self._passed = 0
        self.durability = Durability("", 0)
        self.trouble = ""

    async def probe(self) -> Server:
        """Detect the server's durability features; raise if it is unusable."""
        server = await self._connection.server()
        server.require_usable()
        await self._read_appendfsync()
        reply = await self._connection.ask_if_allowed("WAITAOF", 0, 0, 1)
        self._has_waitaof = reply is not None
        self.assess(server)
        return server

    def assess(self, server: Server) -> Durability:
        """Choose what to wait for, from the server's persistence and replicas."""
        disk = server.disk(appendfsync=self._appendfsync, has_waitaof=self._has_waitaof)
        self.durability = Durability(
            disk if self._settings.wait_for_aof else "",
            max(server.online_replicas, self._settings.min_replicas),
        )
        return self.durability

    async def wait(self, touch: Callable[[Connection], Awaitable[None]]) -> None:
        """Return once all earlier writes are durable. Concurrent calls share a wait.

        Args:
            touch: makes a write on the barrier's connection, because ``WAIT`` only
                covers writes up to that connection's last one. Raises if Redis has lost
                the appended events.

        """
        needed = self._started + 1
        async with self._lock:
            if self._passed < needed:
                self._started += 1
                try:
                    await self._wait(touch)
                finally:
                    self.trouble = ""
                self._passed = self._started

    async def _read_appendfsync(self) -> None:
        reply = await self._connection.ask_if_allowed("CONFIG", "GET", "appendfsync")
        self._appendfsync = reply[1].decode() if reply else ""

    async def _wait(self, touch: Callable[[Connection], Awaitable[None]]) -> None:
        began_at = time.monotonic()
        await touch(self._connection)
        while missing := await self._missing():
            what, remedy = missing
            waited_s = time.monotonic() - began_at
            text = f"{self._connection.where} has not confirmed {what}"
            if waited_s > self._settings.timeout_s:
                raise SinkUncertain(f"{text} in {waited_s:.0f} s", hint=remedy)
            if waited_s > _TROUBLE_S:
                self.trouble = f"{text}: {remedy}"
        if self.durability.disk == "delay":
            await asyncio.sleep(FSYNC_DELAY_S)
            await touch(self._connection)

    async def _missing(self) -> tuple[str, str] | None:
        """Wait briefly; return what is still unconfirmed, and the remedy."""
        # The settings or the replicas may have changed. A forbidden command is not
        # repeated, because operators watch the server's count of denials.
        if self._appendfsync:
            await self._read_appendfsync()
        self.assess(await self._connection.server())
        ask, (disk, replicas) = self._connection.ask, self.durability
        step_ms = min(_STEP_MS, int(self._settings.timeout_s * 500) + 1)
        # With `always`, the reply to a write follows its fsync.
        if disk == "fsync" and self._has_waitaof:
            is_synced, _ = await ask("WAITAOF", 1, 0, step_ms)
            if not is_synced:
                return "an fsync", (
                    "check its disk; with appendfsync no, set"
                    " CDC_REDIS__WAIT_FOR_AOF=false"
                )
        if replicas and await ask("WAIT", replicas, step_ms) < replicas:
            return f"writes on {counted(replicas, 'replica')}", (
                "check its replicas, and CDC_REDIS__MIN_REPLICAS"
            )
        return None
