"""A Redis server for one run, and the entries of its streams."""

from __future__ import annotations

import asyncio
import contextlib
import os

from redis.asyncio import Redis

from tests.servers.redis import redis_server
from tests.system.application import SIZE_LIMIT
from tests.system.brokers import Broker, position_in_table
from tests.system.oracle import Record
from tests.system.servers import RunProxy

# The user of docs/redis.md. Without CONFIG, it cannot see that fsync is turned off.
_USER = (
    "walferry on >secret +@read +@write +@scripting +@connection -@dangerous +info"
    " +time +publish &* ~walferry:* ~orders"
)


class RedisStreams(Broker):
    async def open(self, _servers):
        self._server = await asyncio.to_thread(redis_server, "redis", {"user": _USER})
        self.callback(self._server.close)
        await asyncio.to_thread(self._server.start)
        proxy = RunProxy("127.0.0.1", self._server.port)
        self.proxy = await self.enter_async_context(proxy)
        self._erased = {}
        self.settings = {
            "CDC_SINK": "redis",
            "CDC_OUTBOX__TOPIC": "{aggregatetype}",
            "CDC_REDIS__URL": f"redis://walferry:secret@{proxy.address}",
            "CDC_REDIS__MAX_EVENT_BYTES": str(SIZE_LIMIT),
        }

    async def accept_large_events(self):
        self.settings["CDC_REDIS__MAX_EVENT_BYTES"] = str(200 * SIZE_LIMIT)

    async def stored_position(self, database):
        return await position_in_table(database, self.name)

    async def records(self):
        """Return what the streams hold, and what the test has deleted from them."""
        entries = await self._entries() | self._erased
        return [entries[place] for place in sorted(entries)]

    async def erase(self, numbers):
        async with self._client() as client:
            for place, record in (await self._entries()).items():
                if record.number in numbers:
                    stream, time_ms, sequence = place
                    await client.xdel(stream, f"{time_ms}-{sequence}")
                    self._erased[place] = record._replace(is_erased=True)

    async def delete_topic(self):
        async with self._client() as client:
            transaction = client.pipeline().xrange("orders").delete("orders")
            entries, _ = await transaction.execute()
        for place, record in _records("orders", entries):
            self._erased[place] = record._replace(is_erased=True)

    async def restart(self, *, is_clean):
        await asyncio.to_thread(self._server.stop if is_clean else self._server.kill)
        await asyncio.to_thread(self._server.start)

    @contextlib.asynccontextmanager
    async def power_failure(self):
        """Fsync nothing during the block, and lose all its writes at the end."""
        async with self._client() as client:
            await client.set("fsynced", "")
            await client.waitaof(1, 0, 0)
            await client.config_set("appendfsync", "no")
        (log,) = self._server.folder.glob("appendonlydir/*.incr.aof")
        size = log.stat().st_size
        yield
        await asyncio.to_thread(self._server.kill)
        os.truncate(log, size)
        await asyncio.to_thread(self._server.start)

    def _client(self):
        return Redis.from_url(self._server.url, decode_responses=True)

    async def _entries(self):
        found = {}
        async with self._client() as client:
            async for stream in client.scan_iter(_type="stream"):
                found.update(_records(stream, await client.xrange(stream)))
        return found


def _records(stream, entries):
    for entry_id, fields in entries:
        key, payload = fields.pop("cdc.key"), fields.pop("cdc.payload")
        place = stream, *map(int, entry_id.split("-"))
        yield place, Record(stream, key, payload, fields)
