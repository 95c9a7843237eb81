"""Stores the position in Postgres, once Redis has made its events durable.

The position is stored with a *watermark*, which records how many appends Redis has
acknowledged. Comparing it with Redis' own count reveals lost writes.
"""

from __future__ import annotations

import secrets
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from cdc.position import parse
from cdc.sinks.redis.barrier import FSYNC_DELAY_S
from cdc.sinks.redis.connection import connect
from cdc.sinks.redis.keys import TRIMMED, keys_of, state_key
from cdc.sinks.redis.watermark import Watermark
from cdc.sinks.stores.watermarks import WatermarkPositions

if TYPE_CHECKING:
    from collections.abc import Sequence

    from cdc.sinks import StoredPosition
    from cdc.sinks.redis.settings import RedisSettings
    from slots.postgres import Target


class RedisPositions(WatermarkPositions[Watermark]):
    """The position store. The leader's ``next_watermark`` waits for durability.

    Attributes:
        is_takeover: the current write begins a term, and does not move the position.

    """

    member = "redis"
    is_takeover = False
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

    async def newest_published(self) -> str:
        async with connect(self._settings) as connection:
            position: bytes | None = await connection.ask("HGET", self._key, "position")
        return (position or b"").decode()

    async def remove_position(self, name: str) -> None:
        """Delete the relay's keys in Redis, and then its stored position.

        The keys go first, because only the position records the state key's name.
        """
        if name == self._relay:
            async with connect(self._settings) as connection:
                keys = keys_of(name)
                if streams := await connection.ask("SMEMBERS", keys.streams):
                    await connection.ask_if_allowed("HDEL", TRIMMED, *streams)
                await connection.ask("DEL", self._key, *keys)
        await super().remove_position(name)

    async def _store(self, kept: StoredPosition) -> None:
        last, self.is_takeover = self._last, False
        if last is not None and last.term < kept.term:
            with suppress(ValueError):  # the relay reports an unreadable position
                old, new = parse(last.document), parse(kept.document)
                self.is_takeover = (old.epoch, old.end_lsn) == (new.epoch, new.end_lsn)
        await super()._store(kept)

    @property
    def _key(self) -> str:
        return state_key(self._relay, self.watermark.state_id)
