"""run() stops where Kafka has deleted records that its group has not read."""

import asyncio

import pytest
from aiokafka import AIOKafkaProducer

from tests.integration.walferry.test_inbox_run import shop  # noqa: F401 - a fixture
from tests.servers.kafka import run_as_printed
from tests.services.kafka_consumers import send
from tests.waiting import eventually
from walferry import UsageError

# ruff: noqa: F811 - fixtures
pytestmark = [pytest.mark.postgres, pytest.mark.kafka]


async def consume(shop, *names):
    """Run until these are applied, or run() raises; then leave the group."""
    consumer = shop.consumer()
    try:
        async with shop.running(consumer=consumer) as task:
            await (shop.applies(*names) if names else asyncio.wait([task], timeout=30))
    finally:
        if shop.client != "aiokafka":
            await asyncio.to_thread(consumer.close)


@pytest.mark.parametrize(
    "has_remedy", [False, pytest.param(True, marks=pytest.mark.slow)]
)
async def test_consumer_stops_at_a_gap_until_its_group_is_moved(
    shop, topics, local_kafka, has_remedy
):
    await topics.create(shop.topic, partitions=1)
    await shop.send("a0")
    await consume(shop, "a0")
    await shop.send("a1", "a2", "a3")
    await topics.delete_records(shop.topic, 0, 3)

    with pytest.raises(UsageError, match=r"offsets 1 to 2 .* may be missing") as raised:
        await consume(shop)

    await shop.applies("a0")
    assert await shop.committed() == 1
    if has_remedy:
        remedy = str(raised.value).replace('"$GROUP"', shop.topic)
        await asyncio.to_thread(run_as_printed, local_kafka, remedy)
        await consume(shop, "a0", "a3")


async def test_markers_and_deletions_behind_the_group_stop_nothing(shop, topics):
    await topics.create(shop.topic, partitions=1)
    await shop.send("old0")
    await topics.delete_records(shop.topic, 0, 1)
    names = [f"a{number}" for number in range(4)]
    settings = {"bootstrap_servers": shop.servers, "transactional_id": shop.topic}

    async def has_committed(offset):
        return (await shop.committed() or 0) >= offset

    async with shop.running(), AIOKafkaProducer(**settings) as producer:
        for name in names:
            async with producer.transaction():
                await send(producer, shop.topic, name)
            if name == "a1":
                await eventually(lambda: has_committed(4))
                await topics.delete_records(shop.topic, 0, 4)
        await shop.applies(*names)
        await eventually(lambda: has_committed(8))
