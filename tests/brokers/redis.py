"""Redis starts in a moment, so each run has its own."""

import asyncio
import contextlib
import os
from functools import partial

from redis.asyncio import Redis

from tests.brokers.base import (
    Broker,
)
from tests.servers.redis import redis_server
from tests.system.application import SIZE_LIMIT
from tests.system.oracle import Record
from tests.system.waiting import until

# The user of docs/redis.md. Without CONFIG, it cannot see that fsync is turned off.
_USER = (
    "walferry on >secret +@read +@write +@scripting +@connection -@dangerous +info"
    " +time +publish &* ~walferry:* ~orders (+pttl +memory|usage ~*)"
)


class RedisStreams(Broker):
    sink = "redis"
    is_readable = True
    short_limits = ("CDC_REDIS__TIMEOUT_S",)
    faults = ("restart_broker", "cut_broker_connections", "fail_over")
    outage_s = 3

    async def open(self, _servers):
        address = await self._start_primary("redis", {"user": _USER})
        self._erased = {}
        self.settings |= {
            "CDC_OUTBOX__TOPIC": "{aggregatetype}",
            "CDC_REDIS__URL": f"redis://walferry:secret@{address}",
            "CDC_REDIS__MAX_EVENT_BYTES": str(SIZE_LIMIT),
            # A failover has to finish within it, even on a busy machine.
            "CDC_REDIS__TIMEOUT_S": "60",
        }

    async def accept_large_events(self):
        self.settings["CDC_REDIS__MAX_EVENT_BYTES"] = str(200 * SIZE_LIMIT)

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

    async def add_replica(self):
        replica = await self._start_server()
        async with self._client() as old, self._client(replica) as new:

            async def is_online():
                theirs, ours = await old.info(), await new.info()
                is_ready = ours["aof_enabled"] and not (
                    ours["aof_rewrite_in_progress"] or ours["aof_rewrite_scheduled"]
                )
                is_up = ours["master_link_status"] == "up"
                return is_ready and is_up and "online" in str(theirs.get("slave0"))

            await new.replicaof("127.0.0.1", self._server.port)
            await until(is_online, "the replica is online")
        return replica

    @contextlib.asynccontextmanager
    async def failover(self, replica, *, is_old_stopped):
        """Promote the replica, but lead clients to the old primary during the block."""
        async with self._client(replica) as client:
            await client.replicaof("NO", "ONE")
        yield
        old, self._server = self._server, replica
        self.proxy.redirect(replica.port)
        if is_old_stopped:
            await asyncio.to_thread(old.kill)

    @contextlib.asynccontextmanager
    async def full_of_cache(self):
        async with self._client() as client:
            most = 4 * (await client.info())["used_memory"] + (8 << 20)
            await client.config_set("maxmemory-policy", "volatile-lru")
            await client.config_set("maxmemory", most)
            keys = [f"cache:{number}" for number in range(most // 50_000)]
            for key in keys:
                await (
                    client.pipeline()
                    .setrange(key, 60_000, "x")
                    .expire(key, 3600)
                    .execute()
                )
            yield
            await client.config_set("maxmemory", 0)
            await client.delete(*keys)

    @contextlib.asynccontextmanager
    async def without_memory(self):
        """Give the stream a consumer group, and Redis no memory, during the block."""
        async with self._client() as client:
            await client.xgroup_create("orders", "billing", "0")
            await client.config_set("maxmemory", 1)
            yield
            await client.xgroup_destroy("orders", "billing")
            await client.config_set("maxmemory", 0)

    async def consume_all(self):
        """Acknowledge every entry; return whether the stream is empty."""
        async with self._client() as client:
            for _, entries in await client.xreadgroup("billing", "a", {"orders": ">"}):
                await client.xack("orders", "billing", *dict(entries))
                for place, record in _records("orders", entries):
                    self._erased[place] = record._replace(is_erased=True)
            return not await client.xlen("orders")

    async def forget_trimming(self):
        """Keep the trimming from excusing the losses of later steps."""
        async with self._client() as client:
            await client.delete("walferry:trimmed")

    async def _open_queues(self):
        # With everysec, a slow disk delays the writes too, and a kill would lose them.
        address = await self._start_primary("debian", {"appendfsync": "no"})
        self.address = self.settings["CDC_REDIS__URL"] = f"redis://{address}/0"

    async def purge(self, queue):
        async with self._client() as client:
            await client.xtrim(queue, 0, approximate=False)

    async def swap_roles(self, replica):
        """The old primary keeps its clients, and the name follows later."""
        async with self._client() as old, self._client(replica) as new:

            async def is_promoted():
                return (await new.info())["role"] == "master"

            await old.execute_command("FAILOVER")
            await until(is_promoted, "the replica is promoted")
        await asyncio.sleep(2)
        self._server = replica
        self.proxy.redirect(replica.port)

    async def _start_primary(self, flavor, settings):
        settings |= {"repl-diskless-sync-delay": "0"}
        self._new_server = partial(redis_server, flavor, settings)
        self._server = await self._start_server()
        return await self._start_proxy(self._server.port)

    async def _start_server(self):
        return await asyncio.to_thread(lambda: self.enter_context(self._new_server()))

    def _client(self, server=None):
        return Redis.from_url((server or self._server).url, decode_responses=True)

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
