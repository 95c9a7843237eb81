"""The manual's consumer applies each event once."""

import asyncio
import re
from pathlib import Path

import psycopg
import pytest

from tests.waiting import eventually
from walferry import Inbox

pytestmark = [pytest.mark.postgres, pytest.mark.redis]

GUIDE = Path(__file__).parents[4] / "docs" / "redis.md"


async def test_documented_consumer_applies_replayed_events_once(shop):
    example, applied = {}, []
    exec(re.search(r"```python\n(.*?)```", GUIDE.read_text(), re.DOTALL)[1], example)  # noqa: S102
    await shop.source.execute(Inbox.create_table())
    await shop.commit(10)
    async with shop.process():
        await shop.has_each_once()
    await shop.output("replay", "--since", "1970-01-01", "--yes")
    # A consumer has crashed with these entries unacknowledged.
    await shop.client.xgroup_create(shop.stream, "billing", "0")
    await shop.client.xreadgroup("billing", "main", {shop.stream: ">"}, count=3)

    async def handler(_connection, message):
        applied.append((message.topic, message.key, int(message.json())))

    async def has_read_all():
        (group,) = await shop.client.xinfo_groups(shop.stream)
        return (group["entries-read"], group["pending"]) == (20, 0)

    dsn = shop.source.dsn
    async with await psycopg.AsyncConnection.connect(dsn) as connection:
        consumer = asyncio.create_task(
            example["consume"](shop.client, connection, handler)
        )
        try:
            await eventually(has_read_all)
        finally:
            # On Python 3.11, redis-py's wait_for() can swallow a cancellation.
            while consumer.cancel():
                await asyncio.wait([consumer], timeout=0.1)

    assert applied == [(shop.stream, b"%d" % (n % 7), n) for n in range(10)]
