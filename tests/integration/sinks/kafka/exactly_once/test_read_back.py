"""The reader lists exactly the committed events of a topic since a given time."""

import asyncio
import contextlib
import random
import time
import tracemalloc
from typing import Any
lazy from collections.abc import AsyncIterator

import pytest
from aiokafka import AIOKafkaProducer, TopicPartition
from aiokafka.admin import AIOKafkaAdminClient, RecordsToDelete

from cdc.errors import SinkUnavailable
from cdc.sinks.kafka.reader import KafkaReader
from tests.integration.sinks.kafka.events import options
from tests.waiting import Stopwatch, eventually
lazy from tests.servers.kafka import Topics
lazy from tests.servers.proxy import Proxy

pytestmark = pytest.mark.kafka

# Record timestamps must be recent enough for the broker to accept them.
NOW_MS = time.time_ns() // 1_000_000


@contextlib.asynccontextmanager
async def producing(servers: str, **changes: Any) -> AsyncIterator[AIOKafkaProducer]:
    async with AIOKafkaProducer(bootstrap_servers=servers, **changes) as producer:
        yield producer


def headers(event_id: str) -> list[tuple[str, bytes]]:
    return [("first", b"x"), ("id", event_id.encode())]


async def held(read_back: KafkaReader, topic: str, *, since_ms: int = 0) -> list[str]:
    async with asyncio.timeout(60):
        return [
            event_id
            async for ids in read_back.ids(topic, since_ms=since_ms)
            for event_id in ids
        ]


@pytest.fixture
async def read_back(kafka: Any) -> AsyncIterator[KafkaReader]:
    async with KafkaReader(options(kafka.bootstrap_servers)) as entered:
        yield entered


async def test_ids_of_every_partition_are_listed_once(
    kafka: Any, read_back: KafkaReader, topics: Topics, topic: str
) -> None:
    await topics.create(topic, partitions=4)
    wanted = [f"größe-{number}" for number in range(50)]
    async with producing(kafka.bootstrap_servers) as producer:
        for number, event_id in enumerate(wanted):
            await producer.send_and_wait(
                topic, b"{}", partition=number % 3, headers=headers(event_id)
            )

    assert sorted(await held(read_back, topic)) == sorted(wanted)


async def test_records_without_an_id_are_skipped(
    kafka: Any, read_back: KafkaReader, topics: Topics, topic: str
) -> None:
    await topics.create(topic)
    async with producing(kafka.bootstrap_servers) as producer:
        for given in ([], [("ID", b"no")], [("id", None)], headers("yes")):
            await producer.send_and_wait(topic, b"{}", headers=given)
        await producer.send_and_wait(topic, b"", headers=[("id", b"\xff")])

    assert await held(read_back, topic) == ["yes", "\ufffd"]


async def test_aborted_records_and_markers_are_skipped(
    kafka: Any, read_back: KafkaReader, topics: Topics, topic: str
) -> None:
    """The topic ends with a marker, and one partition holds nothing else."""
    await topics.create(topic, partitions=2)
    async with producing(kafka.bootstrap_servers, transactional_id=topic) as producer:
        for event_id, is_kept in [("a", True), ("b", False), ("c", True), ("d", False)]:
            await producer.begin_transaction()
            await producer.send_and_wait(
                topic, b"{}", partition=0, headers=headers(event_id)
            )
            if is_kept:
                await producer.commit_transaction()
            else:
                await producer.abort_transaction()
        await producer.begin_transaction()
        await producer.send_and_wait(topic, b"", partition=1, headers=headers("e"))
        await producer.abort_transaction()

    assert await held(read_back, topic) == ["a", "c"]
    assert await held(read_back, topic, since_ms=1) == ["a", "c"]


async def test_open_transaction_is_not_waited_for(
    kafka: Any, read_back: KafkaReader, topics: Topics, topic: str
) -> None:
    """Its records are uncommitted; at worst, resending them causes a duplicate."""
    await topics.create(topic)
    async with producing(kafka.bootstrap_servers, transactional_id=topic) as producer:
        await producer.begin_transaction()
        await producer.send_and_wait(topic, b"", headers=headers("a"))
        await producer.commit_transaction()
        await producer.begin_transaction()
        await producer.send_and_wait(topic, b"", headers=headers("b"))

        assert await held(read_back, topic) == ["a"]

        await producer.commit_transaction()

    async def has_both() -> bool:
        # The commit's response may arrive before its marker is in the partition.
        return await held(read_back, topic) == ["a", "b"]

    await eventually(has_both, 10.0, what="the committed record is seen")


async def test_event_after_another_producers_open_transaction_is_found(
    kafka: Any, read_back: KafkaReader, topics: Topics, topic: str
) -> None:
    """Otherwise the relay would deliver it twice."""
    await topics.create(topic)
    async with producing(kafka.bootstrap_servers, transactional_id=topic) as others:
        await others.begin_transaction()
        await others.send_and_wait(topic, b"")
        async with producing(kafka.bootstrap_servers) as relay:
            position = [("cdc.position", b"1"), *headers("a")]
            await relay.send_and_wait(topic, b"", headers=position)

        pieces = read_back.event_positions(topic, since_ms=NOW_MS)
        found = [one async for piece in pieces for one in piece]
        await others.abort_transaction()

    assert ("1", "a") in found


@pytest.mark.parametrize("seed", [1, 2, 3])
async def test_all_records_are_found_despite_out_of_order_timestamps(
    kafka: Any, read_back: KafkaReader, topics: Topics, topic: str, seed: int
) -> None:
    """Commit times are out of order, because a long transaction is sent late.

    Segments and indexes are as small as the broker allows, so that a timestamp lookup
    spans many of both.
    """
    chance = random.Random(seed)  # noqa: S311 - which cases, not which secrets
    await topics.create(
        topic, configs={"segment.bytes": "1048576", "index.interval.bytes": "200"}
    )
    times: dict[str, int] = {}
    async with producing(kafka.bootstrap_servers, max_batch_size=8192) as producer:
        for number in range(1500):
            drift_ms = chance.choice([0, 0, 0, -500, 500, -3000])
            times[str(number)] = time_ms = NOW_MS - 60_000 + number + drift_ms
            await producer.send(
                topic,
                bytes(2000),
                headers=headers(str(number)),
                timestamp_ms=time_ms,
            )
            if chance.random() < 0.2:
                await producer.flush()
        await producer.flush()
    asked = [
        chance.choice(list(times.values())) + chance.choice([0, 1]) for _ in "1234"
    ]

    for since_ms in [*asked, min(times.values()), max(times.values())]:
        seen = await held(read_back, topic, since_ms=since_ms)

        wanted = {one for one, time_ms in times.items() if time_ms >= since_ms}
        assert wanted <= set(seen)
        assert len(seen) == len(set(seen))
        # Reading starts at the first matching record, and no earlier.
        assert times[seen[0]] >= since_ms

    assert await held(read_back, topic, since_ms=max(times.values()) + 1) == []


async def test_records_deleted_before_or_during_a_read_are_skipped(
    kafka: Any, read_back: KafkaReader, topics: Topics, topic: str
) -> None:
    await topics.create(topic)
    async with producing(kafka.bootstrap_servers) as producer:
        for number in range(50):
            await producer.send_and_wait(
                topic, bytes(100_000), headers=headers(str(number))
            )
    await delete_before(kafka.bootstrap_servers, topic, 5)

    pieces = read_back.ids(topic, since_ms=0)
    first = await anext(pieces)
    await delete_before(kafka.bootstrap_servers, topic, 45)
    rest = [event_id async for ids in pieces for event_id in ids]

    assert first[0] == "5"
    assert rest[-5:] == [str(number) for number in range(45, 50)]
    assert "30" not in first + rest
    await delete_before(kafka.bootstrap_servers, topic, 50)
    assert await held(read_back, topic) == []
    assert await held(read_back, topic, since_ms=1) == []


@pytest.mark.parametrize("name", ["{topic}", "no such/topic", "t" * 300])
async def test_missing_topic_is_empty_and_not_created(
    read_back: KafkaReader, topics: Topics, topic: str, name: str
) -> None:
    assert await held(read_back, name.format(topic=topic)) == []

    assert await topics.names() == []


async def test_empty_topic_yields_nothing(
    read_back: KafkaReader, topics: Topics, topic: str
) -> None:
    await topics.create(topic, partitions=3)

    assert await held(read_back, topic) == []
    assert await held(read_back, topic, since_ms=NOW_MS) == []


async def test_two_hundred_topics_are_read_over_the_same_connections(
    kafka_proxy: Proxy, kafka: Any, topics: Topics, topic: str
) -> None:
    names = [await topics.create(f"{topic}.{number}") for number in range(200)]
    async with producing(kafka.bootstrap_servers) as producer:
        for name in names:
            await producer.send_and_wait(name, b"", headers=headers(name))

    async with KafkaReader(options(kafka_proxy.address)) as read_back:
        assert await held(read_back, names[0]) == [names[0]]
        accepted = kafka_proxy.accepted
        for name in names[1:]:
            assert await held(read_back, name) == [name]
        assert kafka_proxy.accepted == accepted
    await eventually(lambda: not kafka_proxy.open_connections)


async def test_fifty_megabytes_are_read_in_bounded_memory(
    kafka: Any, read_back: KafkaReader, topics: Topics, topic: str
) -> None:
    await topics.create(topic, partitions=2)
    async with producing(kafka.bootstrap_servers, max_batch_size=1 << 18) as producer:
        for number in range(5000):
            await producer.send(
                topic, bytes(10_000), partition=number % 2, headers=headers(str(number))
            )
        await producer.flush()

    count = 0
    tracemalloc.start()
    try:
        async for ids in read_back.ids(topic, since_ms=0):
            count += len(ids)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert count == 5000
    assert peak < 16 << 20


async def test_read_from_a_silent_broker_times_out(
    kafka_proxy: Proxy, kafka: Any, topics: Topics, topic: str
) -> None:
    await topics.create(topic)
    async with producing(kafka.bootstrap_servers) as producer:
        for number in range(40):
            await producer.send_and_wait(
                topic, bytes(100_000), headers=headers(str(number))
            )
    given = options(kafka_proxy.address, request_timeout_s=1.0)
    async with KafkaReader(given) as read_back:
        pieces = read_back.ids(topic, since_ms=0)
        assert await anext(pieces)

        kafka_proxy.stall()
        with Stopwatch() as waited, pytest.raises(SinkUnavailable, match=topic):
            await anext(pieces)

        assert waited.seconds < 5


async def test_broken_connection_is_reopened_during_a_read(
    kafka_proxy: Proxy, kafka: Any, topics: Topics, topic: str
) -> None:
    await topics.create(topic)
    wanted = [str(number) for number in range(40)]
    async with producing(kafka.bootstrap_servers) as producer:
        for event_id in wanted:
            await producer.send_and_wait(
                topic, bytes(100_000), headers=headers(event_id)
            )
    async with KafkaReader(options(kafka_proxy.address)) as read_back:
        pieces = read_back.ids(topic, since_ms=0)
        seen = await anext(pieces)

        await kafka_proxy.drop_connections()
        seen += [event_id async for ids in pieces for event_id in ids]

    assert seen == wanted


async def test_unreachable_broker_error_names_the_address() -> None:
    with pytest.raises(SinkUnavailable, match=r"127\.0\.0\.1:1"):
        await KafkaReader(options("127.0.0.1:1")).__aenter__()


async def delete_before(servers: str, topic: str, offset: int) -> None:
    """Delete a partition's records before an offset, as retention does."""
    admin = AIOKafkaAdminClient(bootstrap_servers=servers)
    await admin.start()
    try:
        await admin.delete_records(
            {TopicPartition(topic, 0): RecordsToDelete(before_offset=offset)}
        )
    finally:
        await admin.close()
