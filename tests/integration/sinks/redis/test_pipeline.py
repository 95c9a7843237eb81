"""Several appends are in flight, and none overtakes one that has failed."""

import asyncio
from dataclasses import dataclass

import pytest
from pydantic import SecretStr
from redis.asyncio import Redis

from cdc.errors import RecordRefused, SinkUnavailable
from cdc.outbox import batch_of
from cdc.sinks.redis.connection import connect
from cdc.sinks.redis.pipeline import MAX_BYTES
from cdc.sinks.redis.settings import RedisSettings
from cdc.sinks.redis.sink import from_settings
from tests.integration.sinks.rabbitmq.events import event
from tests.servers.proxy import Direction, Proxy
from tests.servers.redis import redis_server
from tests.waiting import eventually
from walferry_base.postgres import Target

pytestmark = pytest.mark.redis
relay_and_command = pytest.mark.parametrize("is_leader", [True, False])


@dataclass
class Link:
    way: Proxy
    client: Redis
    source: Target

    def settings(self, **options):
        return RedisSettings(
            url=f"redis://{self.way.address}", require_persistence=False, **options
        )

    def sink(self, *, is_leader=True, **options):
        sink = from_settings(
            self.settings(**options),
            relay="shop",
            constant_topics=(),
            source=self.source,
        )
        sink.is_leader, sink.history = is_leader, "one"
        return sink

    async def numbers(self):
        return [int(one[b"id"]) for _, one in await self.client.xrange("orders")]

    async def holds(self, count):
        async def has_enough():
            return await self.client.xlen("orders") >= count

        await eventually(has_enough)

    async def withhold_replies(self, sink):
        """Deliver event 0, for which the sink measures the memory, and then stall."""
        await (await send(sink, 0))
        self.way.stall(Direction.TO_CLIENT)


@pytest.fixture
async def link(proxy, tmp_path):
    # These tests store no position, so nothing connects to Postgres.
    source = Target(dsn=SecretStr(f"host={tmp_path}"))
    with redis_server("redis", {"appendonly": "no"}) as server:
        async with Redis.from_url(server.url) as client:
            yield Link(await proxy("127.0.0.1", server.port), client, source)


async def send(sink, number, topic="orders", size=1):
    one = event(number, topic, b"x" * size)._replace(size_bytes=size)
    return await asyncio.wait_for(sink.publish(batch_of([one])), 10)


async def send_all(sink, numbers, size=1):
    await asyncio.gather(*[await send(sink, one, size=size) for one in numbers])


async def errors_of(deliveries):
    return [*map(type, await asyncio.gather(*deliveries, return_exceptions=True))]


@relay_and_command
async def test_bytes_in_flight_reach_the_limit_and_stop_there(link, is_leader):
    async with link.sink(is_leader=is_leader) as sink:
        await link.withhold_replies(sink)
        sending = asyncio.create_task(send_all(sink, range(1, 30), MAX_BYTES // 8))
        await link.holds(9)
        assert await link.numbers() == [*range(9)]

        link.way.resume()
        await sending
    assert await link.numbers() == [*range(30)]


@relay_and_command
async def test_requests_behind_a_failed_one_append_nothing(link, is_leader):
    await link.client.set("taken", "text")
    async with link.sink(is_leader=is_leader) as sink:
        await link.withhold_replies(sink)
        first = await send(sink, 1)
        rest = [await send(sink, 2, "taken"), await send(sink, 3), await send(sink, 4)]
        link.way.resume()

        await first
        assert await errors_of(rest) == [RecordRefused] * 3
        with pytest.raises(RecordRefused):
            await send(sink, 5)
    assert await link.numbers() == [0, 1]


async def test_nothing_is_sent_behind_an_oversized_event(link):
    async with link.sink(max_event_bytes=2000) as sink:
        await (await send(sink, 0))
        large = event(2, "orders", b"x" * 3000)._replace(size_bytes=3000)
        await sink.publish(batch_of([event(1, "orders"), large]))
        with pytest.raises(RecordRefused):
            await (await send(sink, 3))
    assert await link.numbers() == [0, 1]


@relay_and_command
async def test_requests_behind_an_out_of_memory_error_are_resent(link, is_leader):
    async def has_refused():
        return "errorstat_OOM" in await link.client.info("errorstats")

    async with link.sink(is_leader=is_leader) as sink:
        await link.withhold_replies(sink)
        await link.client.config_set("maxmemory", 1)
        deliveries = [await send(sink, 1)]
        await eventually(has_refused)
        await link.client.config_set("maxmemory", 0)
        deliveries += [await send(sink, 2), await send(sink, 3)]
        link.way.resume()
        await asyncio.gather(*deliveries, send_all(sink, [4, 5]))
    assert await link.numbers() == [*range(6)]


async def test_lost_replies_cause_no_duplicates(link):
    async with link.sink() as sink:
        await link.withhold_replies(sink)
        deliveries = [await send(sink, number) for number in (1, 2, 3)]
        await link.holds(4)
        await link.way.drop_connections()
        assert await errors_of(deliveries) == [SinkUnavailable] * 3

    link.way.resume()
    sink.is_leader = True
    async with sink:
        await send_all(sink, range(1, 6))
    assert await link.numbers() == [*range(6)]


async def test_reply_to_a_cancelled_command_reaches_no_other_caller(link):
    async with connect(link.settings()) as connection:
        link.way.stall(Direction.TO_CLIENT)
        first, second, third = (
            asyncio.create_task(connection.ask("XADD", "orders", f"{n}-0", "id", n))
            for n in (1, 2, 3)
        )
        await link.holds(3)
        second.cancel()
        link.way.resume()

        assert await first == b"1-0"
        with pytest.raises(SinkUnavailable):
            await third
