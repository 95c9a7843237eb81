"""The record reader that audit, trace and recovery use, on a real cluster."""

import pytest
from aiokafka import AIOKafkaConsumer, TopicPartition

from cdc.sinks.kafka.reader import KafkaReader
from cdc.sinks.kafka.sink import KafkaSink
from cdc.sinks.reader import Retained
from tests.integration.sinks.kafka.events import batch, now_ms, options
from tests.integration.sinks.kafka.exactly_once.relay import (
    RELAY,
    Relay,
    event,
    prepared,
    publish,
)
from tests.integration.sinks.kafka.exactly_once.test_read_back import (
    delete_before,
    headers,
    held,
    producing,
)

pytestmark = pytest.mark.kafka


@pytest.fixture
async def reader(kafka):
    async with KafkaReader(options(kafka.bootstrap_servers)) as entered:
        yield entered


async def send(kafka, *events):
    async with KafkaSink(options(kafka.bootstrap_servers)) as sink:
        await (await sink.publish(batch(events)))


async def test_event_is_found_in_its_partition_from_its_time(
    kafka, reader, topics, topic
):
    await topics.create(topic, partitions=5)
    old = event(topic, 1)._replace(timestamp_ms=now_ms() - 9000)
    new = event(topic, 2)
    await send(kafka, old, new, event(topic, 3, key=b"c"))

    own, *others = await reader.partitions(topic, new.partition_key)
    chunks = reader.records(topic, since_ms=new.timestamp_ms, partition=own)
    (record,) = [record async for chunk in chunks for record in chunk]

    assert len(others) == 4
    assert record == (new.event_id, b"key", b"2", new.headers, new.timestamp_ms, own, 1)
    assert topic in await reader.topics()


async def test_event_ids_are_read_past_another_producers_open_transaction(
    kafka, reader, topics, topic
):
    await topics.create(topic)
    before, after = event(topic, 1), event(topic, 2)
    await send(kafka, before)
    async with producing(kafka.bootstrap_servers, transactional_id=topic) as other:
        await other.begin_transaction()
        await other.send_and_wait(topic, b"", headers=headers("uncommitted"))
        await send(kafka, after)

        assert await held(reader, topic) == [before.event_id, after.event_id]
        await other.abort_transaction()


async def test_oldest_retained_time_advances_as_records_are_deleted(
    kafka, reader, topics, topic
):
    assert await reader.retained(topic) == Retained(exists=False)
    await topics.create(topic, configs={"cleanup.policy": "compact,delete"})
    began = now_ms()
    await send(
        kafka, *(event(topic, n)._replace(timestamp_ms=began - n) for n in (9, 5))
    )
    assert await reader.retained(topic) == Retained(None, is_compacted=True)

    await delete_before(kafka.bootstrap_servers, topic, 1)
    assert (await reader.retained(topic)).floor_ms == began - 5
    await delete_before(kafka.bootstrap_servers, topic, 2)
    assert (await reader.retained(topic)).floor_ms >= began


async def test_group_offsets_name_only_committed_partitions(
    kafka, reader, topics, topic
):
    await topics.create(topic, partitions=2)
    assert await reader.group_offsets(topic) == {}
    async with AIOKafkaConsumer(
        bootstrap_servers=kafka.bootstrap_servers,
        group_id=topic,
        enable_auto_commit=False,
    ) as consumer:
        consumer.assign([TopicPartition(topic, 1)])
        await consumer.commit({TopicPartition(topic, 1): 7})

    assert await reader.group_offsets(topic) == {topic: {1: 7}}


async def test_newest_published_position_ignores_other_producers(kafka, topics, topic):
    await topics.create(topic, partitions=2)
    settings = await prepared(kafka.bootstrap_servers, topic)
    await publish(Relay(settings), event(topic, 1, key=b"c"), event(topic, 2, key=b"a"))
    await send(kafka, event(topic, 3))

    async with KafkaSink(settings).positions as positions:
        await positions.read(RELAY)
        assert await positions.newest_published() == f"0000-{2:016X}-00000000"
