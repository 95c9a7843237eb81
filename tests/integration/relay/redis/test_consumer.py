"""run(), and a FastStream consumer, apply each of the relay's entries once."""

import asyncio

import psycopg
import pytest
from faststream.redis import RedisBroker, RedisStreamMessage, StreamSub

from walferry import Inbox
from walferry.inbox import RedisStream

pytestmark = [pytest.mark.postgres, pytest.mark.redis]


@pytest.fixture
async def shop(shop):
    await shop.source.execute(Inbox.create_table())
    await shop.commit(10)
    async with shop.process():
        await shop.has_each_once()
    return shop


async def test_consumer_skips_duplicates_and_trimmed_entries(shop):
    client, stream, stop, applied = shop.client, shop.stream, asyncio.Event(), []
    await shop.output("replay", "--since", "1970-01-01", "--yes")
    await client.xadd(stream, {"id": "last", "cdc.payload": "-1"})
    # A consumer has crashed with three entries pending; one is trimmed since.
    await client.xgroup_create(stream, "billing", "0")
    await client.xreadgroup("billing", "main", {stream: ">"}, count=3)
    await client.xtrim(stream, 20, approximate=False)

    async def handler(_connection, message):
        if message.json() == -1:
            stop.set()
        else:
            applied.append((message.topic, message.key, int(message.json())))

    async with await psycopg.AsyncConnection.connect(shop.source.dsn) as link:
        source = RedisStream(client, stream)
        await Inbox("billing").run(source, link, handler, stop=stop)

    numbers = [*range(1, 10), 0]  # the replay has the trimmed one
    assert applied == [(stream, b"%d" % (n % 7), n) for n in numbers]
    assert (await client.xpending(stream, "billing"))["pending"] == 0


async def test_faststream_message_is_applied_once(shop):
    broker, outcomes = RedisBroker(shop.server.url, logger=None), asyncio.Queue()
    await shop.client.xadd(shop.stream, (await shop.client.xrange(shop.stream))[0][1])
    applied = []

    async def handler(_connection, message):
        applied.append((message.topic, message.key, int(message.json())))

    async with await psycopg.AsyncConnection.connect(shop.source.dsn) as link:

        @broker.subscriber(stream=StreamSub(shop.stream, last_id="0"))
        async def receive(message: RedisStreamMessage):
            outcomes.put_nowait(await Inbox("billing").process(link, message, handler))

        await broker.start()
        try:
            async with asyncio.timeout(30):
                found = [await outcomes.get() for _ in range(11)]
        finally:
            await broker.stop()

    assert found == ["applied"] * 10 + ["duplicate"]
    assert applied == [(shop.stream, b"%d" % (n % 7), n) for n in range(10)]
