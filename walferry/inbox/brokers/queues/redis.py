"""Receives from a Redis stream, with redis-py in either form.

All instances are one consumer of the group, and process only its pending entries. They
thus go through one list in one order. Processing the reply to ``>`` instead would split
a key's events between them.
"""

import inspect
import logging
import shlex
from collections.abc import Callable, Sequence
from typing import Any, Final

from redis import ReadOnlyError, RedisError, ResponseError

from walferry.errors import UsageError
from walferry.inbox.brokers.queues.receiver import Deliveries, QueueReceiver
from walferry.inbox.message import read
from walferry.releases import require_release

_CONSUMER: Final = "main"
_MIN_COUNT: Final = 100
_log: Final = logging.getLogger("walferry.inbox")


class RedisReceiver(QueueReceiver):
    """Its receipts are entry ids."""

    mixes_topics = False

    def __init__(self, redis: Any, stream: str, group: str, *, is_async: bool) -> None:
        super().__init__(stream, (RedisError,), is_async=is_async)
        require_release("redis")
        command = getattr(redis, "execute_command", None)
        if command is None or inspect.iscoroutinefunction(command) != is_async:
            raise UsageError(
                "RedisStream needs a redis.Redis with a synchronous database, or a"
                " redis.asyncio.Redis with an asynchronous one"
            )
        self._redis = redis
        self.group = group
        self._has_group = False

    def topics(self) -> set[str]:
        return {self._name}

    async def _receive(self, limit: int, timeout_s: float) -> Deliveries:
        if not self._has_group:
            await self._require_group_alone()
            self._has_group = True
        count = max(limit, _MIN_COUNT)
        after = next(reversed(self._receipts.values()), "0")
        entries = await self._read(after, count)
        if not entries and await self._read(">", count, timeout_s):
            entries = await self._read(after, count)
        if entries:  # whichever instance has asked for them
            await self._require_group_alone()
        if lost := [entry_id for entry_id, fields in entries if not fields]:
            message = "%d entries of %r were deleted before they were acknowledged"
            _log.warning(message, len(lost), self._name)
            await self._acknowledge(lost)
        return [
            (read((self._name, entry_id, fields)), entry_id)
            for entry_id, fields in entries
            if fields
        ]

    async def _acknowledge(self, receipts: Sequence[Any]) -> None:
        await self._call(self._redis.xack, self._name, self.group, *receipts)

    async def _reset(self) -> None:
        self._has_group = False  # Redis may have lost it

    async def _require_group_alone(self) -> None:
        """Raise while another consumer name has entries, which ours could overtake."""
        for other in await self._consumers():
            name = other["name"]
            name = name.decode(errors="replace") if isinstance(name, bytes) else name
            if other["pending"] and name != _CONSUMER:
                group = shlex.join([self._name, self.group, _CONSUMER])
                raise ResponseError(
                    f"consumer {name!r} has pending entries, which later events must"
                    " not pass. Stop it, XACK those that it has applied, and claim the"
                    f' rest: redis-cli -u "$REDIS" XAUTOCLAIM {group} 0 0'
                    " COUNT 1000000 JUSTID"
                )

    async def _consumers(self) -> Any:
        """List the group's consumers, or create it.

        Creating it comes second, because a full Redis refuses that even if it exists.
        """
        group = self._name, self.group
        try:
            return await self._call(self._redis.xinfo_consumers, *group)
        except ResponseError as error:
            # Creating the stream would hide a misspelt name.
            if "no such key" in str(error):
                raise ResponseError("the stream does not exist yet") from None
            if "NOGROUP" not in str(error):
                raise
        try:
            await self._call(self._redis.xgroup_create, *group, "0")
        except ResponseError as error:
            if "BUSYGROUP" not in str(error):  # another instance was quicker
                raise
        return []

    async def _read(self, start: str, count: int, wait_s: float = 0) -> list[Any]:
        # BLOCK 0 would wait forever. Payloads stay bytes, even with decode_responses.
        block = ("BLOCK", max(round(wait_s * 1000), 1)) if wait_s else ()
        reply = await self._call(
            self._redis.execute_command,
            *("XREADGROUP", "GROUP", self.group, _CONSUMER, "COUNT", count, *block),
            *("STREAMS", self._name, start),
            NEVER_DECODE=True,
        )
        return _entries(reply)

    async def _call(
        self, command: Callable[..., Any], *values: Any, **options: Any
    ) -> Any:
        try:
            return await self._result(command(*values, **options))
        except ReadOnlyError:
            await self._reconnect()
            raise

    async def _reconnect(self) -> None:
        """Leave a demoted primary, which keeps its clients after its name has moved."""
        if own := getattr(self._redis, "connection", None):  # single_connection_client
            await self._result(own.disconnect())
        elif pool := getattr(self._redis, "connection_pool", None):
            # The application may be using the others.
            await self._result(pool.disconnect(inuse_connections=False))

    async def _result(self, reply: Any) -> Any:
        return await reply if self._is_async else reply


def _entries(reply: Any) -> list[Any]:
    """Return the one stream's entries, whose nesting depends on the protocol."""
    if not reply:
        return []
    [(_, entries)] = reply.items() if isinstance(reply, dict) else reply
    is_nested = bool(entries) and isinstance(entries[0], list)
    return list(entries[0] if is_nested else entries)
