"""run() stops where Kafka has deleted records that its group has not read."""

import asyncio

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from aiokafka.consumer.group_coordinator import GroupCoordinator

from tests.integration.walferry.test_inbox_run import shop  # noqa: F401 - a fixture
from tests.servers.kafka import run_as_printed
from tests.services.kafka_consumers import EFFECTS, send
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


async def test_consumer_stops_at_a_gap(shop, topics):
    await topics.create(shop.topic, partitions=1)
    await shop.send("a0")
    await consume(shop, "a0")
    await shop.send("a1", "a2", "a3")
    await topics.delete_records(shop.topic, 0, 3)

    with pytest.raises(UsageError, match=r"offsets 1 to 2 .* may be missing"):
        await consume(shop)

    await shop.applies("a0")
    assert await shop.committed() == 1


@pytest.mark.slow
async def test_one_remedy_passes_every_gap_and_moves_no_other_partition(
    shop, topics, local_kafka
):
    async def send_to_each_partition(*numbers):
        async with AIOKafkaProducer(bootstrap_servers=shop.servers) as producer:
            for partition, key in enumerate("abc"):
                for number in numbers:
                    name = f"{key}{number}"
                    await send(producer, shop.topic, name, partition=partition)

    async def run_until(*names):
        async def are_applied():
            return set(await shop.database.value(EFFECTS)) == set(names)

        consumer = shop.consumer()
        async with shop.running(consumer=consumer) as task:
            await eventually(are_applied, 60)
            assert not task.done()
        if shop.client != "aiokafka":
            await asyncio.to_thread(consumer.close)

    await topics.create(shop.topic, partitions=3)
    await send_to_each_partition(0)
    await run_until("a0", "b0", "c0")
    await send_to_each_partition(1, 2)
    for partition in 0, 1:
        await topics.delete_records(shop.topic, partition, 2)
    with pytest.raises(UsageError, match="may be missing") as raised:
        await consume(shop)

    remedy = str(raised.value).replace('"$GROUP"', shop.topic)
    await asyncio.to_thread(run_as_printed, local_kafka, remedy)

    # A partition that was moved back would now repeat its first event.
    await shop.database.execute("DELETE FROM walferry_inbox WHERE event_id = 'c0'")
    await run_until("a0", "b0", "c0", "a2", "b2", "c1", "c2")
    assert (await shop.database.value(EFFECTS)).count("c0") == 1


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


@pytest.mark.parametrize("shop", ["aiokafka"], indirect=True)
async def test_markers_in_many_partitions_share_their_requests(shop, topics):
    """A relay's start writes such markers, and each request waits behind a fetch."""
    partitions, requests = range(12), []

    class Counting(AIOKafkaConsumer):
        async def beginning_offsets(self, partitions):
            requests.append(partitions)
            return await super().beginning_offsets(partitions)

    await topics.create(shop.topic, partitions=len(partitions))
    servers = {"bootstrap_servers": shop.servers}
    consumer = Counting(
        shop.topic,
        group_id=shop.topic,
        enable_auto_commit=False,
        auto_offset_reset="earliest",
        **servers,
    )

    async def has_passed_the_markers():
        places = (TopicPartition(shop.topic, number) for number in partitions)
        return {await consumer.committed(place) for place in places} == {2}

    names = [f"a{number}" for number in partitions]
    producer = AIOKafkaProducer(transactional_id=shop.topic, **servers)
    async with shop.running(consumer=consumer), producer:
        async with producer.transaction():
            for number, name in enumerate(names):
                await send(producer, shop.topic, name, partition=number)
            await shop.applies(*names)
        await eventually(has_passed_the_markers)

    assert 0 < len(requests) < len(partitions) / 2


@pytest.mark.parametrize("shop", ["aiokafka"], indirect=True)
async def test_start_asks_for_the_offsets_of_many_partitions_together(
    shop, topics, monkeypatch
):
    partitions, requests = range(20), []
    fetch = GroupCoordinator.fetch_committed_offsets

    async def counting(coordinator, asked):
        requests.append(asked)
        return await fetch(coordinator, asked)

    await topics.create(shop.topic, partitions=len(partitions))
    async with AIOKafkaProducer(bootstrap_servers=shop.servers) as producer:
        await send(producer, shop.topic, "a0", partition=0)
    monkeypatch.setattr(GroupCoordinator, "fetch_committed_offsets", counting)

    async with shop.running():
        await shop.applies("a0")

    assert 0 < len(requests) < len(partitions) / 2
