"""Keeps the relay from filling Redis, where a Celery worker would lose its task.

Only what Redis cannot evict counts towards the limit. At the limit, acknowledged
entries are trimmed, and if that is not enough, delivery pauses.

Some hosted servers forbid ``INFO`` in scripts, so memory is measured between appends:
once a second, and whenever the appends have used half of the room that was left.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final, NamedTuple

import structlog

from cdc.sinks.interface import Trouble
from cdc.sinks.redis import scripts
from cdc.sinks.redis.replies import MEASURING_RULE

if TYPE_CHECKING:
    from cdc.sinks.redis.connection import Connection
    from cdc.sinks.redis.server import Server
    from cdc.sinks.redis.settings import RedisSettings
    from cdc.sinks.redis.trimming import Trimming

_MIB: Final = 1 << 20
_NO_LIMIT: Final = 100

_log = structlog.get_logger("cdc.sinks.redis")


class Usage(NamedTuple):
    """A server's memory, in bytes.

    Attributes:
        used: under pressure, only what Redis cannot evict.
        room: what the relay may still add; negative above its limit.
        remedy: how to get more room.

    """

    used: int
    room: float
    remedy: str


async def measure(
    connection: Connection, settings: RedisSettings, server: Server, wanted: int = 0
) -> Usage:
    """Return the usage. Evictable keys are sampled only if ``wanted`` does not fit."""
    used, most = server.used_memory, server.number("maxmemory")
    percent = settings.max_memory_percent
    limit = most * percent / 100 if most and percent < _NO_LIMIT else math.inf
    remedy = (
        "let consumers catch up, destroy unused consumer groups, lower"
        " CDC_REDIS__KEEP_S, or raise maxmemory"
        if settings.trim
        else "trim the streams, set CDC_REDIS__TRIM=true, or raise maxmemory"
    )
    if used + wanted > limit:
        for database, count in server.evictable_keys.items():
            size = await connection.ask_if_allowed("EVAL", scripts.SAMPLE, 0, database)
            if size is None:
                remedy = (
                    "the relay may not measure what Redis can evict: give its user the"
                    f" ACL rule {MEASURING_RULE}, or set"
                    f" CDC_REDIS__MAX_MEMORY_PERCENT={_NO_LIMIT}; otherwise {remedy}"
                )
                break
            used = max(0, used - size * count)
    return Usage(used, limit - used, remedy)


class Memory:
    """Decides whether an append may be sent.

    Attributes:
        trouble: why appending is paused; empty if it is not.

    """

    def __init__(
        self, connection: Connection, settings: RedisSettings, trimming: Trimming
    ) -> None:
        self._connection = connection
        self._settings = settings
        self._trimming = trimming
        self._allowance = 0.0
        self.trouble = ""

    def has_allowance(self, size: int) -> bool:
        """Return whether this many bytes may be sent without a new measurement."""
        return size <= self._allowance

    def spend(self, size: int) -> None:
        """Count bytes that are about to be sent."""
        self._allowance -= size

    async def admits(self, size: int) -> bool:
        """Spend this many bytes if they fit, after trimming if necessary.

        Earlier appends must be complete, so that a measurement includes them.
        """
        if not self.has_allowance(size):
            server = await self._connection.server()
            usage = await self.make_room(server, size)
            self._allowance = usage.room / 2
            if size > usage.room:
                self._pause(
                    f"uses {usage.used / _MIB:.1f} of"
                    f" {server.number('maxmemory') / _MIB:.1f} MiB, and the relay fills"
                    f" at most {self._settings.max_memory_percent} % of maxmemory",
                    usage.remedy,
                )
                return False
        self.spend(size)
        return True

    async def make_room(self, server: Server, size: int = 0) -> Usage:
        """Trim until this many bytes fit or nothing can go; return the usage then."""
        while True:
            usage = await measure(self._connection, self._settings, server, size)
            # Never raise it here: the measurement may miss appends that are in flight.
            self._allowance = min(self._allowance, usage.room / 2)
            if size <= usage.room or not await self._trimming.drop_acknowledged():
                return usage
            server = await self._connection.server()

    async def note_refusal(self) -> None:
        """Handle an append that Redis has refused, perhaps at a limit that it hides."""
        if not await self._trimming.drop_acknowledged():
            usage = await self.make_room(await self._connection.server())
            self._pause("has reached maxmemory, and has nothing to evict", usage.remedy)

    def note_append(self) -> None:
        """End the pause, if there is one."""
        if self.trouble:
            _log.info("delivery_resumed")
            self.trouble = ""

    def _pause(self, reason: str, remedy: str) -> None:
        is_new = not self.trouble
        self.trouble = Trouble(f"{self._connection.where} {reason}", remedy)
        if is_new:
            _log.warning("delivery_delayed", trouble=self.trouble, remedy=remedy)
