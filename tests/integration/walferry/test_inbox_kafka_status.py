"""A Kafka consumer without events has no lag, and knows whether its broker is there."""

import asyncio
import time
from contextlib import AsyncExitStack

import pytest
from aiokafka import AIOKafkaProducer

from tests.integration.walferry.test_inbox_run import (
    Shop,
    shop,  # noqa: F401 - a fixture
)
from tests.servers.kafka import Topics
from tests.services.kafka_consumers import CLIENTS, TABLES, apply, send
from tests.waiting import eventually
from walferry import Inbox

# ruff: noqa: F811 - the fixture
pytestmark = [pytest.mark.postgres, pytest.mark.kafka]
DEFAULTS = {"session_timeout_ms": 45_000, "max_poll_interval_ms": 300_000}


async def test_marker_of_a_transaction_leaves_no_lag(shop, topics):
    """Each start of a relay adds one to every partition, without an event."""
    await topics.create(shop.topic, partitions=1)
    consumer = shop.consumer(isolation_level="read_uncommitted", **DEFAULTS)

    async def has_committed(offset):
        return await shop.committed() == offset

    async with (
        AIOKafkaProducer(
            bootstrap_servers=shop.servers, transactional_id=shop.topic
        ) as producer,
        shop.running(apply, consumer),
    ):
        await eventually(lambda: shop.inbox.status().state == "consuming", 60)
        async with producer.transaction():
            await (await send(producer, shop.topic, "a1"))
            await eventually(lambda: has_committed(1), 60)

        await eventually(lambda: has_committed(2), 60)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("client", CLIENTS)
async def test_consumers_tell_a_quiet_night_from_a_dead_broker(
    database, private_kafka, client
):
    await database.execute(TABLES)
    broker = await asyncio.to_thread(private_kafka)
    servers, healthy = broker.bootstrap_servers, ["consuming", "paused", "standing_by"]

    def states():
        return sorted(one.inbox.status().state for one in shops)

    async with AsyncExitStack() as stack:
        topics = await stack.enter_async_context(Topics(servers, "unused"))
        for name in "quiet", "failing":
            await topics.create(name, partitions=1)
        names = "quiet", "quiet", "failing"
        shops = [Shop(client, database, servers, name, stack) for name in names]
        for one in shops:
            await stack.enter_async_context(one.producer)
            one.inbox = Inbox(one.topic, attempts=100)
            running = one.running(apply, one.consumer(**DEFAULTS), retry_delay_s=60)
            await stack.enter_async_context(running)
        await shops[-1].send(*(f"{n}a1" for n in range(200)), value=b"bug")
        await eventually(lambda: states() == healthy, 90)

        morning = time.monotonic() + 50  # beyond two requests without an answer
        await eventually(
            lambda: "waiting" in states() or time.monotonic() > morning, 90
        )
        assert states() == healthy

        await asyncio.to_thread(broker.kill)
        try:
            await eventually(lambda: states() == ["waiting"] * 3, 120)
            assert all("Kafka" in one.inbox.status().reason for one in shops)
        finally:
            await asyncio.to_thread(broker.start)
        await eventually(lambda: states() == healthy, 150)
