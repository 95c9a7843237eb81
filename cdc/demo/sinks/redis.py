"""The demo on Redis."""

import asyncio
from contextlib import ExitStack
from typing import Any, override

lazy from redis.asyncio import Redis

from cdc.demo.reader import Received
from cdc.demo.sinks.base import POLL_S, TOPIC, DemoSink, Say
from cdc.local import LocalRedis


class RedisStreams(DemoSink):
    """Runs Redis, and pages through the stream."""

    modules = ("redis", "msgpack")

    @override
    def start(self, servers: ExitStack, say: Say) -> dict[str, str]:
        say("starting Redis, which is downloaded once unless it is installed")
        self._url = servers.enter_context(LocalRedis({"maxmemory": "1gb"})).url
        return {"CDC_REDIS__URL": self._url}

    @override
    async def read(self, received: Received) -> None:
        client = Redis.from_url(self._url, decode_responses=True)
        async with client:
            start = "-"
            while True:
                entries: Any = await client.xrange(TOPIC, start, count=1000)
                for entry_id, fields in entries:
                    received.add(fields, fields["cdc.key"])
                    start = f"({entry_id}"
                if not entries:
                    await asyncio.sleep(POLL_S)
