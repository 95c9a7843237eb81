"""Redis Streams: the relay against a bare redis-py pipeline of ``XADD``."""

import asyncio
from contextlib import asynccontextmanager, closing
from importlib.metadata import version
from typing import Final, Self
lazy from collections.abc import AsyncIterator, Sequence

from redis import RedisError
from redis.asyncio import Redis

from bench.destination import Comparison, compare
from bench.race import RaceFailed
from cdc.local import LocalRedis
lazy from bench.session import Session

# A rewrite of the append-only file would affect only some of the runs.
SETTINGS: Final = {"auto-aof-rewrite-percentage": "0"}
_TIMEOUT_S: Final = 60.0


async def redis(session: Session) -> None:
    """Measure appends to one stream of a server with ``appendfsync everysec``."""
    for package in ("redis", "hiredis"):
        session.report.version(package, version(package))
    with closing(LocalRedis(SETTINGS)) as server:
        await asyncio.to_thread(server.start)
        try:
            async with Redis.from_url(server.url, socket_timeout=_TIMEOUT_S) as client:
                session.report.version("Redis", (await client.info())["redis_version"])
                comparison = Comparison(
                    title="Redis",
                    destination=Stream(server.url, client),
                    settings={"CDC_SINK": "redis", "CDC_REDIS__URL": server.url},
                    bare_name="a bare redis-py pipeline",
                    bare_module="bench.bare_redis",
                    least_ratio=1,
                    races_long_backlog=True,
                )
                await compare(session, comparison)
        except RedisError as exc:
            raise RaceFailed(f"Redis: {exc}") from exc


class Stream:
    """The stream of one race, on a server that is emptied after it."""

    partitions = 1

    def __init__(self, url: str, client: Redis) -> None:
        self.address = url
        self._client = client
        self._name = ""

    @asynccontextmanager
    async def topics(
        self, names: Sequence[str], *, partitions: int
    ) -> AsyncIterator[Self]:
        del partitions
        (self._name,) = names
        yield self
        await self._client.flushall()
        await self._client.bgrewriteaof()  # frees the disk

    async def total(self) -> int:
        return int(await self._client.xlen(self._name))

    async def headers(self) -> str:
        return repr(await self._client.xrange(self._name, count=1))
