"""Removes old entries from the relay's streams, a few streams at a time."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from cdc.sinks.redis import scripts

if TYPE_CHECKING:
    from cdc.sinks.redis.connection import Connection
    from cdc.sinks.redis.keys import Keys
    from cdc.sinks.redis.settings import RedisSettings

_STREAMS_PER_STEP: Final = 200
_ENTRIES_PER_CALL: Final = 100_000
"""A script blocks the server, so a large backlog is removed in several calls."""


class Trimming:
    """Deletes old entries, a few streams at a time, with :data:`scripts.TRIM`."""

    def __init__(
        self, connection: Connection, settings: RedisSettings, keys: Keys
    ) -> None:
        self._connection = connection
        self._keep_ms = max(1, int(settings.keep_s * 1000)) if settings.trim else 0
        self._registry = keys.streams
        self._unreported = keys.deleted
        self._cursor = b"0"

    async def step(self) -> list[str]:
        """Trim the next streams; return those of them that were deleted."""
        ask, budget = self._connection.ask, 0
        deleted = await ask("SPOP", self._unreported, _STREAMS_PER_STEP)
        self._cursor, streams = await ask(
            "SSCAN", self._registry, self._cursor, "COUNT", _STREAMS_PER_STEP
        )
        while streams and budget <= 0:
            budget, gone = await ask(
                *("EVAL", scripts.TRIM, 1 + len(streams), self._registry, *streams),
                *(self._keep_ms, _ENTRIES_PER_CALL),
            )
            deleted += gone
        return [name.decode() for name in deleted]
