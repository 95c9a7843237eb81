"""Delivery stays exactly-once when a topic grows or is recreated."""

import asyncio
from dataclasses import replace

import pytest
from aiokafka.admin import NewPartitions

from tests.integration.sinks.kafka.events import batch, values
from tests.integration.sinks.kafka.exactly_once.relay import (
    Relay,
    event,
)
from tests.waiting import eventually
lazy from cdc.sinks.kafka.settings import KafkaSettings
lazy from cdc.sinks.kafka.sink import KafkaSink
lazy from tests.servers.kafka import Topics

pytestmark = pytest.mark.kafka


async def test_added_partitions_cause_no_duplicates(
    settings: KafkaSettings, topics: Topics, topic: str
) -> None:
    """A resent event's key may now map to another partition."""
    await topics.create(topic, partitions=1)
    events = [event(topic, lsn, key=b"%d" % lsn) for lsn in range(100, 130)]
    settings = settings.model_copy(update={"key_partitions": f"{topic}:4"})

    async with Relay(settings).leading() as sink:
        await (await sink.publish(batch(events[:10])))
        await topics._admin.create_partitions({topic: NewPartitions(4)})
        await eventually(lambda: _grown(sink, topic), what="the growth is known")
        await (await sink.publish(batch(events[10:20])))
    async with Relay(settings).leading() as sink:
        await (await sink.publish(batch(events)))

    arrived = await topics.read_to_end(topic)
    assert sorted(values(arrived)) == [one.value for one in events]
    assert {record.partition for record in arrived} == {0, 1, 2, 3}


async def _grown(sink: KafkaSink, topic: str) -> bool:
    client = sink._session.sender.producer.connections
    await client.force_metadata_update()
    return len(client.cluster.partitions_for_topic(topic)) == 4


async def test_incomplete_partition_metadata_is_fetched_again(
    settings: KafkaSettings, topics: Topics, topic: str
) -> None:
    """Otherwise the earlier run's events in the other partitions would be missed."""
    await topics.create(topic, partitions=3)
    async with Relay(settings).leading() as sink:
        await (await sink.publish(batch(event(topic, 100))))
        known, once = (
            sink._session.sender.topics.known(topic),
            sink._session.sender.once,
        )
        assert known is not None
        assert once is not None
        once._taken_over.clear()
        behind = replace(known, partitions=2)

        await once.take_over_topics([behind], limit_s=20)
        assert not once.has_taken_over(behind)
        await once.take_over_topics([known], limit_s=20)
        assert once.has_taken_over(known)


async def test_recreated_topic_receives_later_events(
    settings: KafkaSettings, topics: Topics, topic: str
) -> None:
    """The old log's offsets do not apply to the new one."""
    await topics.create(topic)
    relay = Relay(settings)
    async with relay.leading() as sink:
        for lsn in range(100, 120):
            await (await sink.publish(batch(event(topic, lsn))))
            await relay.store(lsn + 1)
    await topics.create_again(topic)

    events = [event(topic, lsn) for lsn in range(200, 205)]
    async with Relay(settings).leading() as sink:
        await (await sink.publish(batch(events)))
    async with Relay(settings).leading() as sink:
        await (await sink.publish(batch(events)))

    assert values(await topics.read_to_end(topic)) == [one.value for one in events]


async def test_topic_can_be_recreated_with_fewer_partitions(
    settings: KafkaSettings, topics: Topics, topic: str
) -> None:
    """The lower count must not be mistaken for incomplete metadata."""
    await topics.create(topic, partitions=2)
    async with Relay(settings).leading() as sink:
        await (await sink.publish(batch(event(topic, 100))))
    await topics.create_again(topic)

    events = [event(topic, lsn) for lsn in (200, 300, 400)]
    for number in range(1, 4):
        async with Relay(settings).leading() as sink, asyncio.timeout(10):
            await (await sink.publish(batch(events[:number])))

    assert values(await topics.read_to_end(topic)) == [one.value for one in events]
