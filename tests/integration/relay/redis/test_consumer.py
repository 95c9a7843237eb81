"""The manual's consumers, and FastStream's, apply each event once."""

import asyncio
import re
from pathlib import Path

import psycopg
import pytest
from faststream.redis import RedisBroker, RedisStreamMessage, StreamSub
from redis import Redis

from walferry import Inbox

pytestmark = [pytest.mark.postgres, pytest.mark.redis]

GUIDE = Path(__file__).parents[4] / "docs" / "redis.md"


class Stop(BaseException):
    """Ends a consumer from its handler, like a KeyboardInterrupt."""


@pytest.fixture
async def shop(shop):
    await shop.source.execute(Inbox.create_table())
    await shop.commit(10)
    async with shop.process():
        await shop.has_each_once()
    return shop


async def test_documented_consumers_skip_duplicates_and_trimmed_entries(shop):
    client, stream, dsn = shop.client, shop.stream, shop.source.dsn
    await shop.output("replay", "--since", "1970-01-01", "--yes")
    await client.xadd(stream, {"id": "last", "cdc.payload": "-1"})
    blocks = re.findall(r"```python\n(.*?)```", GUIDE.read_text(), re.DOTALL)
    example, applied = {}, []

    def handler(_connection, message):
        if message.json() == -1:
            raise Stop
        applied.append((message.topic, message.key, int(message.json())))

    async def async_handler(connection, message):
        handler(connection, message)

    async def run_asynchronous():
        async with await psycopg.AsyncConnection.connect(dsn) as connection:
            await example["consume"](client, connection, async_handler)

    def run_synchronous():
        with Redis.from_url(shop.server.url) as redis, psycopg.connect(dsn) as link:
            example["consume"](redis, link, handler)

    runs = run_asynchronous, lambda: asyncio.to_thread(run_synchronous)
    for lost, (block, run) in enumerate(zip(blocks, runs, strict=True), 1):
        # A consumer has crashed with three entries pending; one is trimmed since.
        await client.xgroup_create(stream, "billing", "0")
        await client.xreadgroup("billing", "main", {stream: ">"}, count=3)
        await client.xtrim(stream, 21 - lost, approximate=False)
        exec(block, example)  # noqa: S102
        with pytest.raises(Stop):
            await run()

        numbers = [*range(lost, 10), *range(lost)]  # the replay has the trimmed ones
        assert applied == [(stream, b"%d" % (n % 7), n) for n in numbers]
        assert (await client.xpending(stream, "billing"))["pending"] == 1
        applied.clear()
        await client.xgroup_destroy(stream, "billing")
        await shop.source.execute("TRUNCATE walferry_inbox")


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
