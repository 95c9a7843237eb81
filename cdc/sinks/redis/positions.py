"""Stores the position in Postgres, once Redis has made its events durable.

The position is stored with a *receipt*, which records how many appends Redis has
acknowledged. Comparing it with Redis' own count reveals lost writes.
"""

from __future__ import annotations

import asyncio
import json
import secrets
import time
from contextlib import suppress
from dataclasses import asdict
from typing import TYPE_CHECKING, Final

from pydantic import TypeAdapter, ValidationError

from cdc.position import parse
from cdc.position.losses import lost_topics
from cdc.sinks.redis.connection import connect
from cdc.sinks.redis.keys import keys_of, state_key
from cdc.sinks.redis.receipt import Receipt
from cdc.sinks.stores.position_table import TablePositions

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from cdc.sinks import StoredPosition
    from cdc.sinks.redis.settings import RedisSettings
    from slots.postgres import Target

_MEMBER: Final = "redis"
_RECEIPT: Final = TypeAdapter(Receipt)


class RedisPositions(TablePositions):
    """Adds the receipt to the relay's position, so that one write stores both.

    Attributes:
        receipt: the receipt that was last read or stored.
        make_durable: set while this relay is the active instance. Waits until the
            appends are durable, and returns the receipt to store.
        losses: when each topic was found to have lost events, in Unix milliseconds.

    """

    def __init__(
        self,
        source: Target,
        schemas: Sequence[str],
        settings: RedisSettings,
        relay: str,
    ) -> None:
        super().__init__(source, fallbacks=schemas)
        self._settings = settings
        self._relay = relay
        self._last: StoredPosition | None = None
        self._stored_losses: dict[str, int] = {}
        self._turn = asyncio.Lock()
        self.receipt = Receipt(state_id=secrets.token_hex(4))
        self.make_durable: Callable[[], Awaitable[Receipt]] | None = None
        self.losses: dict[str, int] = {}

    async def read(self, name: str) -> StoredPosition | None:
        stored = await super().read(name)
        if name == self._relay:
            self._last = stored
            members = json.loads(stored.document) if stored else None
            # Another sink's position has no receipt.
            if isinstance(members, dict):
                with suppress(ValidationError):
                    self.receipt = _RECEIPT.validate_python(members.get(_MEMBER))
        return stored

    async def write(self, kept: StoredPosition) -> None:
        """Wait until the appended events are durable, and then store the position."""
        async with self._turn:
            await (self._store if kept.name == self._relay else super().write)(kept)

    async def store_losses(self) -> None:
        """Store newly detected losses immediately.

        An idle relay writes no position, so a crash would otherwise erase them.
        """
        async with self._turn:
            if self._last is not None and self.losses != self._stored_losses:
                await self._store(self._last)

    async def _store(self, kept: StoredPosition) -> None:
        receipt = await self.make_durable() if self.make_durable else self.receipt
        document, losses = kept.document, dict(self.losses)
        if losses:
            # The new receipt no longer shows that writes were lost, so record the loss
            # in the same write.
            with suppress(ValueError):  # the relay reports an unreadable position
                position = parse(document)
                lost = lost_topics(position, losses, time.time() * 1000)
                document = position.with_recovery(lost_topics=lost).document()
        members = {**json.loads(document), _MEMBER: asdict(receipt)}
        self._last = None  # store_losses() must not undo a write of unknown outcome
        await super().write(kept._replace(document=json.dumps(members).encode()))
        self._last, self.receipt, self._stored_losses = kept, receipt, losses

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
                await connection.ask("DEL", self._key, *keys_of(name))
        await super().remove_position(name)

    @property
    def _key(self) -> str:
        return state_key(self._relay, self.receipt.state_id)
