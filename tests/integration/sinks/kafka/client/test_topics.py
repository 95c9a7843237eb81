"""A missing topic is awaited and reported, and created only on request."""

import asyncio
from typing import Any
lazy from collections.abc import Callable

import pytest
from aiokafka.protocol.metadata import MetadataRequest

from cdc.errors import RecordRefused, SinkUncertain
from cdc.sinks.kafka.partitioner import partition_of
from cdc.sinks.kafka.sink import KafkaSink
from tests.integration.sinks.kafka.events import (
    batch,
    entered,
    event,
    events,
    options,
    values,
)
from tests.servers.kafka_proxy import KafkaProxy
from tests.waiting import eventually
lazy from cdc.local import LocalKafka
lazy from cdc.outbox import Event
lazy from tests.servers.kafka import Topics

pytestmark = pytest.mark.kafka


async def test_missing_topic_does_not_block_other_topics(
    kafka: Any, topics: Topics, topic: str
) -> None:
    order, ordr = f"{topic}.order", f"{topic}.ordr"
    await topics.create(order)

    async with entered(KafkaSink(options(kafka.bootstrap_servers))) as sink:
        mixed = await sink.publish(
            batch([event(order, b"k", b"0"), event(ordr, b"k", b"0")])
        )
        waiting = asyncio.ensure_future(mixed)
        await (await sink.publish(batch(event(order, b"k", b"1"))))
        held = [await sink.publish(batch(event(ordr, b"k", b"%d" % n))) for n in (1, 2)]

        (trouble,) = sink.troubles
        assert f"topic '{ordr}' does not exist" in trouble
        assert kafka.bootstrap_servers in trouble
        assert "3 events wait" in trouble
        assert values(await topics.read(order, 2)) == [b"0", b"1"]
        assert not waiting.done()

        await topics.create(ordr)
        async with asyncio.timeout(15):
            await waiting
            for delivery in held:
                await delivery
        assert sink.troubles == []
        await (await sink.publish(batch(event(ordr, b"k", b"3"))))

    assert values(await topics.read(ordr, 4)) == [b"0", b"1", b"2", b"3"]


async def test_events_waiting_for_a_missing_topic_do_not_time_out(
    kafka: Any, topics: Topics, topic: str
) -> None:
    sink = KafkaSink(options(kafka.bootstrap_servers, delivery_timeout_s=0.5))

    async with entered(sink):
        delivery = asyncio.ensure_future(await sink.publish(batch(events(topic, 2))))
        done, _ = await asyncio.wait([delivery], timeout=1.0)
        assert not done
        await topics.create(topic)
        async with asyncio.timeout(10):
            await delivery


async def test_events_waiting_for_a_missing_topic_fail_when_the_sink_closes(
    kafka: Any, topic: str
) -> None:
    sink = KafkaSink(options(kafka.bootstrap_servers))

    async with entered(sink):
        delivery = await sink.publish(batch(events(topic, 2)))

    with pytest.raises(SinkUncertain):
        await delivery
    assert sink.troubles == []


async def test_topic_lookup_does_not_create_the_topic(
    private_kafka: Callable[..., LocalKafka], topic: str
) -> None:
    """Not even on a broker with ``auto.create.topics.enable``."""
    broker = private_kafka(properties={"auto.create.topics.enable": "true"})

    async with entered(KafkaSink(options(broker.bootstrap_servers))) as sink:
        await sink.publish(batch(events(topic, 2)))
        client = sink._session.sender.producer.connections

        async def made_by_asking() -> bool:
            answer = await client.send(
                client.get_random_node(),
                MetadataRequest([f"{topic}.asked"], allow_auto_topic_creation=True),
            )
            return bool(answer.topics[0][0] == 0)

        await eventually(made_by_asking, what="this broker makes what it is asked for")
        await sink._session.sender.topics.find([topic])
        assert topic not in await client.all_topics()
        assert len(sink.troubles) == 1


async def test_missing_topic_is_created_on_request(
    kafka: Any, topics: Topics, topic: str
) -> None:
    sink = KafkaSink(
        options(kafka.bootstrap_servers, create_topics=True, topic_partitions=3)
    )

    async with entered(sink):
        async with asyncio.timeout(15):
            await (await sink.publish(batch(events(topic, 3))))

    records = await topics.read(topic, 3)
    assert values(records) == [b"0", b"1", b"2"]
    assert len((await topics._admin.describe_topics([topic]))[0]["partitions"]) == 3


async def test_failed_topic_creation_reports_the_broker_reason(
    kafka: Any, topic: str
) -> None:
    sink = KafkaSink(
        options(kafka.bootstrap_servers, create_topics=True, topic_replication=5)
    )

    async with entered(sink):
        await sink.publish(batch(events(topic, 3)))
        (trouble,) = sink.troubles
        assert topic in trouble
        assert "eplication" in trouble


async def test_slow_topic_creation_delays_no_other_topic(
    local_kafka: LocalKafka, kafka_proxy_port: int, topics: Topics, topic: str
) -> None:
    await topics.create(topic)
    port = local_kafka.port("PROXIED")
    async with KafkaProxy(port, listen_port=kafka_proxy_port) as proxy:
        # A single broker cannot host three replicas, so creation keeps being retried.
        changes = {"create_topics": True, "topic_replication": 3}
        async with entered(KafkaSink(options(proxy.address, **changes))) as sink:
            await sink.publish(batch(event(f"{topic}.new")))
            proxy.may_create.clear()
            await eventually(lambda: proxy.creations_held > 0, what="another try")

            async with asyncio.timeout(5):
                await (await sink.publish(batch(event(topic))))


async def test_illegal_topic_name_is_rejected_locally(kafka: Any) -> None:
    async with entered(KafkaSink(options(kafka.bootstrap_servers))) as sink:
        with pytest.raises(RecordRefused, match="bad topic"):
            await sink.publish(batch(event("bad topic/!")))


async def test_recreated_topic_receives_later_events(
    kafka: Any, topics: Topics, topic: str
) -> None:
    await topics.create(topic)

    async with entered(KafkaSink(options(kafka.bootstrap_servers))) as sink:
        await (await sink.publish(batch(event(topic, b"k", b"0"))))
        await topics._admin.delete_topics([topic])
        client = sink._session.sender.producer.connections

        async def is_gone() -> bool:
            await client.force_metadata_update()
            return client.cluster.partitions_for_topic(topic) is None

        await eventually(is_gone, what="the client knows that the topic is gone")
        delivery = await sink.publish(batch(event(topic, b"k", b"1")))
        assert len(sink.troubles) == 1
        await topics.create(topic)
        async with asyncio.timeout(15):
            await delivery

    assert values(await topics.read(topic, 1)) == [b"1"]


async def test_nothing_overtakes_a_batch_for_a_removed_partition(
    kafka: Any, topics: Topics, topic: str
) -> None:
    """Recreating a topic with fewer partitions moves keys to other partitions."""
    await topics.create(topic, partitions=6)
    key = next(key for key in (b"%d" % n for n in range(99)) if partition_of(key, 6))
    given = events(topic, 2, key=key)
    sink = KafkaSink(options(kafka.bootstrap_servers))

    async with entered(sink):
        await (await sink.publish(batch(event(topic, key, b"before"))))
        await topics.create_again(topic)
        with pytest.raises(SinkUncertain, match="partitions"):
            await deliver_in_turn(sink, given)
    async with entered(sink):
        await deliver_in_turn(sink, given)

    assert values(await topics.read_to_end(topic)) == [b"0", b"1"]


async def test_batch_for_a_removed_partition_fails_on_an_idle_topic(
    kafka: Any, topics: Topics, topic: str
) -> None:
    """No later event for the topic reveals that it has changed."""
    await topics.create(topic, partitions=6)
    key = next(key for key in (b"%d" % n for n in range(99)) if partition_of(key, 6))
    sink = KafkaSink(options(kafka.bootstrap_servers))

    async with entered(sink):
        await (await sink.publish(batch(event(topic, key, b"before"))))
        await topics.create_again(topic)
        delivery = await sink.publish(batch(event(topic, key, b"behind")))
        async with asyncio.timeout(15):
            with pytest.raises(SinkUncertain, match="fewer partitions"):
                await delivery


async def deliver_in_turn(sink: KafkaSink, given: list[Event]) -> None:
    """Publish the second event once the client knows the new partition count."""
    client = sink._session.sender.producer.connections
    first = await sink.publish(batch(given[0]))

    async def is_known() -> bool:
        await client.force_metadata_update()
        return len(client.cluster.partitions_for_topic(given[0].topic) or ()) == 1

    await eventually(is_known, what="the client knows the new partitions")
    await (await sink.publish(batch(given[1])))
    await first
