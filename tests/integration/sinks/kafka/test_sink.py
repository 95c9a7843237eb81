"""A Kafka consumer reads exactly what the sink published."""

import asyncio
from typing import Any

import pytest
from aiokafka.admin import NewPartitions
from aiokafka.structs import TopicPartition

from cdc.errors import SinkUnavailable
from cdc.sinks.kafka.client.cluster import KafkaClient
from cdc.sinks.kafka.client.producer import SEQUENCE_NUMBERS
from cdc.sinks.kafka.sink import KafkaSink
from tests.integration.sinks.kafka.events import (
    batch,
    entered,
    event,
    events,
    now_ms,
    options,
    values,
)
from tests.waiting import eventually
lazy from tests.servers.kafka import Topics

pytestmark = pytest.mark.kafka


async def test_records_match_the_events_byte_for_byte(
    kafka: Any, topics: Topics, topic: str
) -> None:
    await topics.create(topic)
    sent_ms = now_ms() - 60_000
    given = event(topic, b"\x00key", b"\xff value", timestamp_ms=sent_ms)
    given.headers.extend([("note", "é".encode()), ("empty", b""), ("none", None)])

    async with entered(KafkaSink(options(kafka.bootstrap_servers))) as sink:
        await (await sink.publish(batch(given)))

    (record,) = await topics.read(topic, 1)
    assert (record.key, record.value) == (b"\x00key", b"\xff value")
    assert list(record.headers) == given.headers
    assert record.timestamp == sent_ms


async def test_null_empty_and_absent_stay_distinct(
    kafka: Any, topics: Topics, topic: str
) -> None:
    """An empty key is not a NULL key, and JSON null is not a null value."""
    await topics.create(topic)
    pairs = [(b"", b""), (b"", None), (None, b"null"), (b"k", None)]

    async with entered(KafkaSink(options(kafka.bootstrap_servers))) as sink:
        given = [event(topic, key, value) for key, value in pairs]
        await (await sink.publish(batch(given)))

    records = await topics.read(topic, len(pairs))
    assert [(record.key, record.value) for record in records] == pairs


async def test_keys_are_partitioned_like_the_java_client(
    kafka: Any, topics: Topics, topic: str
) -> None:
    """On ten partitions, compared with independently computed values."""
    await topics.create(topic, partitions=10)
    table = {
        b"21": 0,
        b"foobar": 6,
        b"abc": 7,
        b"wu": 0,
        b"100:48069": 7,
        b"a-little-bit-long-string": 2,
        b"order-1": 6,
        "Zoë 😀".encode(): 5,
        b"": 1,
    }

    async with entered(KafkaSink(options(kafka.bootstrap_servers))) as sink:
        await (await sink.publish(batch([event(topic, key) for key in table])))

    records = await topics.read(topic, len(table))
    assert {record.key: record.partition for record in records} == table


async def test_partition_key_overrides_the_record_key(
    kafka: Any, topics: Topics, topic: str
) -> None:
    await topics.create(topic, partitions=10)
    given = event(topic, b"foobar", partition_key=b"abc")

    async with entered(KafkaSink(options(kafka.bootstrap_servers))) as sink:
        await (await sink.publish(batch(given)))

    (record,) = await topics.read(topic, 1)
    assert (record.key, record.partition) == (b"foobar", 7)


async def test_events_without_a_key_use_every_partition(
    kafka: Any, topics: Topics, topic: str
) -> None:
    await topics.create(topic, partitions=3)

    async with entered(KafkaSink(options(kafka.bootstrap_servers))) as sink:
        for _ in range(6):
            await (await sink.publish(batch([event(topic, None) for _ in range(4)])))

    records = await topics.read(topic, 24)
    assert {record.partition for record in records} == {0, 1, 2}


async def test_key_order_is_kept_across_full_batches(
    kafka: Any, topics: Topics, topic: str
) -> None:
    await topics.create(topic, partitions=2)
    given = [
        event(topic, b"key-%d" % (number % 5), b"%06d" % number)
        for number in range(3000)
    ]

    sink = KafkaSink(options(kafka.bootstrap_servers, batch_bytes=2000))
    async with entered(sink):
        deliveries = [
            await sink.publish(batch(given[start : start + 300]))
            for start in range(0, 3000, 300)
        ]
        for delivery in deliveries:
            await delivery

    records = await topics.read(topic, 3000)
    assert len(records) == 3000
    for key in {one.key for one in given}:
        arrived = [record.value for record in records if record.key == key]
        assert arrived == [one.value for one in given if one.key == key]


@pytest.mark.parametrize("codec", ["gzip", "lz4", "snappy", "zstd"])
async def test_events_arrive_with_every_compression_codec(
    kafka: Any, topics: Topics, topic: str, codec: Any
) -> None:
    await topics.create(topic)

    sink = KafkaSink(options(kafka.bootstrap_servers, compression=codec))
    async with entered(sink):
        await (await sink.publish(batch(events(topic, 100))))

    records = await topics.read(topic, 100)
    assert values(records) == [str(number).encode() for number in range(100)]


async def test_added_partitions_are_used_only_without_a_key(
    kafka: Any, topics: Topics, topic: str
) -> None:
    """A key keeps its partition, even while the sink stays connected."""
    await topics.create(topic, partitions=1)
    keys = [b"key-%d" % number for number in range(20)]

    async with entered(KafkaSink(options(kafka.bootstrap_servers))) as sink:
        await (await sink.publish(batch([event(topic, key) for key in keys])))
        await topics._admin.create_partitions({topic: NewPartitions(4)})
        await _refreshed(sink, topic, 4)
        await (await sink.publish(batch([event(topic, key, b"2") for key in keys])))
        for _ in range(4):
            await (await sink.publish(batch([event(topic, None, b"3")])))

    records = await topics.read(topic, 44)
    assert len({one.partition for one in records if one.value == b"3"}) > 1
    later = {record.key: record.partition for record in records if record.value == b"2"}
    assert later == dict.fromkeys(keys, 0)


async def _refreshed(sink: KafkaSink, topic: str, partitions: int) -> None:
    client = sink._session.sender.producer.connections

    async def grown() -> bool:
        await client.force_metadata_update()
        return len(client.cluster.partitions_for_topic(topic) or ()) == partitions

    await eventually(grown, what="the client knows the new partitions")


async def test_sink_can_be_reopened_after_closing(
    kafka: Any, topics: Topics, topic: str
) -> None:
    await topics.create(topic)
    sink = KafkaSink(options(kafka.bootstrap_servers))

    for number in range(3):
        async with entered(sink):
            await (await sink.publish(batch(event(topic, b"k", b"%d" % number))))

    assert values(await topics.read(topic, 3)) == [b"0", b"1", b"2"]


async def test_sequence_numbers_wrap_to_zero(
    kafka: Any, topics: Topics, topic: str
) -> None:
    """They wrap after 2**31 records in a partition; the broker accepts nothing else."""
    await topics.create(topic)
    sink = KafkaSink(options(kafka.bootstrap_servers, batch_bytes=400))

    async with entered(sink):
        sink._session.sender.producer._next_sequence[TopicPartition(topic, 0)] = (
            SEQUENCE_NUMBERS - 3
        )
        await (await sink.publish(batch(events(topic, 10))))

    numbers = [b"%d" % number for number in range(10)]
    assert values(await topics.read(topic, 10)) == numbers


async def test_unreachable_broker_is_unavailable_and_named() -> None:
    sink = KafkaSink(options("127.0.0.1:1"))

    with pytest.raises(SinkUnavailable, match=r"127\.0\.0\.1:1"):
        await sink.__aenter__()


async def test_unknown_host_is_unavailable_and_named() -> None:
    sink = KafkaSink(options("no-such-host.invalid:9092"))

    with pytest.raises(SinkUnavailable, match=r"no-such-host\.invalid"):
        await sink.__aenter__()


async def test_silent_server_times_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(KafkaClient, "start_limit_s", 0.5)

    async def say_nothing(reader: asyncio.StreamReader, writer: Any) -> None:
        await reader.read()
        writer.transport.abort()
        was_left.set()

    was_left = asyncio.Event()
    server = await asyncio.start_server(say_nothing, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    async with server, asyncio.timeout(5):
        sink = KafkaSink(options(f"127.0.0.1:{port}"))
        with pytest.raises(SinkUnavailable, match=r"0\.5 s"):
            await sink.__aenter__()
        await was_left.wait()
