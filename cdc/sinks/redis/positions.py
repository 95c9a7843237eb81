"""Stores the position in Postgres, once Redis has made its events durable.

The position is stored with a *watermark*, which records how many appends Redis has
acknowledged. Comparing it with Redis' own count reveals lost writes.
"""

from __future__ import annotations

import asyncio
import secrets
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Final, TypeVar

from cdc.position import parse
from cdc.sinks.redis.barrier import FSYNC_DELAY_S
from cdc.sinks.redis.connection import connect
from cdc.sinks.redis.keys import TRIMMED, keys_of, state_key
from cdc.sinks.redis.ownership import StateInUse, require_unused
from cdc.sinks.redis.watermark import Watermark
from cdc.sinks.stores.watermarks import WatermarkPositions

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from cdc.sinks import StoredPosition
    from cdc.sinks.redis.settings import RedisSettings
    from slots.postgres import Connection, Target

T = TypeVar("T")

_ORIGIN: Final = """
SELECT pg_catalog.current_database()::pg_catalog.text,
       pg_catalog.to_char(pg_catalog.pg_postmaster_start_time() AT TIME ZONE 'UTC',
                          'YYYY-MM-DD HH24:MI:SS.US')"""


class RedisPositions(WatermarkPositions[Watermark]):
    """Stores the relay's position in Postgres, once the events are durable in Redis.

    Each write first awaits the callback ``next_watermark``, which waits for Redis to
    persist the events. The leader's sink sets that callback.

    Attributes:
        is_takeover: whether the current write only registers a new leader, without
            moving the position.
        origin: identifies the database that the position was read from.

    """

    member = "redis"
    is_takeover = False
    origin = ""
    # The longest wait for durability, and as much again for a busy machine.
    pace = replace(WatermarkPositions.pace, write_s=2 * FSYNC_DELAY_S)

    def __init__(
        self,
        source: Target,
        schemas: Sequence[str],
        settings: RedisSettings,
        relay: str,
    ) -> None:
        super().__init__(
            source, schemas, relay, Watermark(state_id=secrets.token_hex(4))
        )
        self._settings = settings
        self._querying = asyncio.Lock()

    async def read(self, name: str) -> StoredPosition | None:
        self.origin = await self.read_origin()
        return await super().read(name)

    async def read_origin(self) -> str:
        """Return the Postgres database's name and its server's start time, as text.

        Together they distinguish this database from any copy of it.
        """
        ((database, started),) = await self._query(_ORIGIN)
        return f"database {database}, on a server that started at {started} UTC"

    async def newest_published(self) -> str:
        async with connect(self._settings) as connection:
            position: bytes | None = await connection.ask(
                "HGET", self.state_key, "position"
            )
        return (position or b"").decode()

    async def remove_position(self, name: str) -> None:
        """Delete the relay's keys in Redis, and then its stored position.

        The position is deleted last, because it is needed to find the Redis key that
        holds the relay's state.

        This database may be a copy of another. If the original database's relay is
        using the keys, only the position is deleted.
        """
        if name == self._relay:
            with suppress(StateInUse):
                await self._delete_keys()
        await super().remove_position(name)

    async def _delete_keys(self) -> None:
        keys = keys_of(self._relay)
        async with connect(self._settings) as connection:
            await require_unused(connection, self.state_key, self.origin)
            if streams := await connection.ask("SMEMBERS", keys.streams):
                await connection.ask_if_allowed("HDEL", TRIMMED, *streams)
            await connection.ask("DEL", self.state_key, *keys)

    async def _run(self, work: Callable[[Connection], Awaitable[T]]) -> T:
        async with self._querying:  # the heartbeat shares the connection
            return await super()._run(work)

    async def _store(self, kept: StoredPosition) -> None:
        last, self.is_takeover = self._last, False
        if last is not None and last.term < kept.term:
            with suppress(ValueError):  # the relay reports an unreadable position
                old, new = parse(last.document), parse(kept.document)
                self.is_takeover = (old.epoch, old.end_lsn) == (new.epoch, new.end_lsn)
        await super()._store(kept)

    @property
    def state_key(self) -> str:
        """The key of the relay's state in Redis."""
        return state_key(self._relay, self.watermark.state_id)
