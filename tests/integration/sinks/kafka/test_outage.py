"""During a broker outage, deliveries end in time, order holds and logs stay quiet."""

import asyncio
import gc
import logging
lazy from collections.abc import AsyncIterator, Callable, Iterator

import pytest

from cdc.errors import SinkUnavailable, SinkUncertain
from cdc.sinks.kafka.client import library_log as kafka_log
from cdc.sinks.kafka.client.cluster import KafkaClient
from cdc.sinks.kafka.sink import KafkaSink
from tests.integration.sinks.kafka.events import (
    batch,
    entered,
    event,
    events,
    options,
    values,
)
from tests.servers.kafka import Topics
from tests.servers.proxy import Direction, Proxy
from tests.waiting import Stopwatch, eventually
lazy from cdc.local import LocalKafka

pytestmark = pytest.mark.kafka


@pytest.fixture(autouse=True)
async def quiet(caplog: pytest.LogCaptureFixture) -> AsyncIterator[None]:
    """Assert that the event loop logs no unretrieved exception or destroyed task."""
    loop = asyncio.get_running_loop()
    error_messages: list[str] = []
    loop.set_exception_handler(
        lambda _loop, context: error_messages.append(str(context))
    )
    yield
    gc.collect()
    await asyncio.sleep(0)
    # Only servers have this callback, so it comes from the cancelled test proxy.
    noise = "StreamReaderProtocol.connection_made"
    assert [text for text in error_messages if noise not in text] == []
    left = [task for task in asyncio.all_tasks() if task is not asyncio.current_task()]
    assert [task for task in left if "aiokafka" in repr(task)] == []
    assert not [r for r in caplog.records if r.levelno >= logging.CRITICAL]


async def test_events_published_during_an_outage_arrive_once_in_order(
    kafka_proxy: Proxy, topics: Topics, topic: str
) -> None:
    """No loss, no duplicate, and no new session."""
    await topics.create(topic, partitions=2)

    async with entered(KafkaSink(options(kafka_proxy.address))) as sink:
        await (await sink.publish(batch(events(topic, 2))))
        await kafka_proxy.cut()
        later = [event(topic, b"key", b"%d" % number) for number in (2, 3, 4)]
        delivery = await sink.publish(batch(later))
        waiting = asyncio.ensure_future(delivery)
        done, _ = await asyncio.wait([waiting], timeout=0.5)
        assert not done
        await kafka_proxy.restore()
        async with asyncio.timeout(15):
            await waiting

    assert values(await topics.read_to_end(topic)) == [b"0", b"1", b"2", b"3", b"4"]


async def test_timeout_is_an_unknown_outcome_and_forces_a_reconnect(
    kafka_proxy: Proxy, topics: Topics, topic: str
) -> None:
    """The broker has the records, so resending them creates duplicates."""
    await topics.create(topic)
    sink = KafkaSink(options(kafka_proxy.address, delivery_timeout_s=1.0))

    async with entered(sink):
        await (await sink.publish(batch(event(topic, b"key", b"0"))))
        kafka_proxy.stall(Direction.TO_CLIENT)
        delivery = await sink.publish(batch(event(topic, b"key", b"1")))
        with pytest.raises(SinkUncertain, match=rf"{topic}.*1 s"):
            await delivery
        with pytest.raises(SinkUncertain):
            await sink.publish(batch(event(topic, b"key", b"2")))
    kafka_proxy.resume()
    await kafka_proxy.drop_connections()

    async with entered(sink):
        await (await sink.publish(batch(event(topic, b"key", b"1"))))
    assert values(await topics.read_to_end(topic)) == [b"0", b"1", b"1"]


async def test_timeout_is_reported_while_other_events_wait_for_a_topic(
    kafka_proxy: Proxy, topics: Topics, topic: str
) -> None:
    """Waiting for a topic has no time limit, but the rest of the batch has one."""
    await topics.create(topic)
    missing = f"{topic}.missing"

    async with entered(
        KafkaSink(options(kafka_proxy.address, delivery_timeout_s=1.0))
    ) as sink:
        await (await sink.publish(batch(event(topic))))
        held = await sink.publish(batch(event(missing)))
        kafka_proxy.stall()
        mixed = await sink.publish(batch(event(topic), event(missing)))
        with Stopwatch() as waited:
            for delivery in (held, mixed):
                with pytest.raises(SinkUncertain, match=rf"{topic}, partition 0.*1 s"):
                    await delivery
        assert waited.seconds < 4


# One record batch each, and more than a partition has room for, in flight and queued.
OVERFLOW = [b"%02d" % number * 100_000 for number in range(12)]


async def test_publish_blocks_no_longer_than_the_delivery_timeout(
    kafka_proxy: Proxy, topics: Topics, topic: str
) -> None:
    await topics.create(topic)
    sink = KafkaSink(options(kafka_proxy.address, delivery_timeout_s=1.0))

    async with entered(sink):
        await (await sink.publish(batch(event(topic))))
        kafka_proxy.stall()
        with Stopwatch() as waited:
            in_flight, queued = [
                await sink.publish(batch(event(topic))) for _ in range(2)
            ]
            with pytest.raises(SinkUncertain):
                await sink.publish(
                    batch(*(event(topic, b"key", one) for one in OVERFLOW))
                )
        assert waited.seconds < 3
        for delivery in (in_flight, queued):
            with pytest.raises(SinkUncertain):
                await delivery


async def test_one_failure_fails_every_pending_delivery(
    kafka_proxy: Proxy, topics: Topics, topic: str
) -> None:
    """Otherwise they would wait for responses that never come."""
    await topics.create(topic, partitions=4)
    sink = KafkaSink(options(kafka_proxy.address, delivery_timeout_s=1.0))

    async with entered(sink):
        await (await sink.publish(batch(event(topic))))
        held = await sink.publish(batch(event(f"{topic}.missing")))
        kafka_proxy.stall()
        first = await sink.publish(batch(event(topic, b"a")))
        second = await sink.publish(batch(event(topic, b"b")))
        with pytest.raises(SinkUncertain):
            await first
        with Stopwatch() as waited:
            for delivery in (second, held):
                with pytest.raises(SinkUncertain):
                    await delivery
        assert waited.seconds < 0.5


@pytest.mark.parametrize("trouble", ["cut", "stall", "stall with full buffers"])
async def test_close_is_bounded_whatever_the_broker_does(
    kafka_proxy: Proxy,
    topics: Topics,
    topic: str,
    trouble: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Batches pending, broker gone or frozen for good."""
    monkeypatch.setattr(KafkaClient, "close_limit_s", 1.0)
    await topics.create(topic, partitions=3)
    sink = KafkaSink(options(kafka_proxy.address, max_request_bytes=32 << 20))
    await sink.__aenter__()
    await (await sink.publish(batch(event(topic))))
    if trouble == "cut":
        await kafka_proxy.cut()
    else:
        kafka_proxy.stall()
    value = b"x" * (16 << 20 if trouble.endswith("buffers") else 1)
    deliveries = [
        await sink.publish(batch(event(topic, b"key", value)))
        for _ in ("on its way", "in the queue")
    ]

    transports = sink._session.sender.producer.connections.transports()
    assert any(one.get_write_buffer_size() for one in transports) is (
        trouble == "stall with full buffers"
    )

    with Stopwatch() as waited:
        await sink.__aexit__(None, None, None)

    assert waited.seconds < 1.5
    await eventually(
        lambda: not any(one.get_write_buffer_size() for one in transports),
        what="nothing is kept that nobody takes",
    )
    for delivery in deliveries:
        with pytest.raises(SinkUncertain):
            await delivery


async def test_full_queue_is_awaited_beyond_the_request_timeout(
    kafka_proxy: Proxy, topics: Topics, topic: str
) -> None:
    """The library stops waiting for a full queue after the request timeout."""
    await topics.create(topic)
    sink = KafkaSink(options(kafka_proxy.address, request_timeout_s=0.5))

    async with entered(sink):
        await (await sink.publish(batch(event(topic, b"key", b"0"))))
        kafka_proxy.stall()
        earlier = [
            await sink.publish(batch(event(topic, b"key", b"%d" % number)))
            for number in (1, 2)
        ]
        overflow = batch(*(event(topic, b"key", one) for one in OVERFLOW))
        last = asyncio.create_task(sink.publish(overflow))
        done, _ = await asyncio.wait([last], timeout=1.5)
        assert not done
        kafka_proxy.resume()
        async with asyncio.timeout(15):
            for delivery in (*earlier, await last):
                await delivery

    assert values(await topics.read_to_end(topic)) == [b"0", b"1", b"2", *OVERFLOW]


async def test_broker_that_is_down_at_startup_is_reported_at_once(
    kafka_proxy: Proxy,
) -> None:
    await kafka_proxy.cut()
    sink = KafkaSink(options(kafka_proxy.address))

    with (
        Stopwatch() as waited,
        pytest.raises(SinkUnavailable, match=kafka_proxy.address),
    ):
        await sink.__aenter__()
    assert waited.seconds < 3

    await kafka_proxy.restore()
    async with entered(sink):
        pass


async def test_topic_waits_until_its_lookup_succeeds(
    kafka_proxy: Proxy, topics: Topics, topic: str
) -> None:
    """The broker goes down just when a topic is first used."""
    await topics.create(topic)

    async with entered(KafkaSink(options(kafka_proxy.address))) as sink:
        await kafka_proxy.cut()
        delivery = await sink.publish(batch(events(topic, 3)))
        (trouble,) = sink.troubles
        assert "cannot be looked up" in trouble
        await kafka_proxy.restore()
        async with asyncio.timeout(15):
            await delivery

    assert values(await topics.read(topic, 3)) == [b"0", b"1", b"2"]


async def test_killed_and_restarted_broker_gets_everything_once(
    private_kafka: Callable[..., LocalKafka],
) -> None:
    broker = private_kafka()
    topic = "survives"
    sink = KafkaSink(options(broker.bootstrap_servers, create_topics=True))

    async with entered(sink):
        await (await sink.publish(batch(events(topic, 10))))
        await asyncio.to_thread(broker.kill)
        delivery = await sink.publish(batch(event(topic, b"key", b"10")))
        await asyncio.to_thread(broker.start)
        async with asyncio.timeout(30):
            await delivery
            await (await sink.publish(batch(event(topic, b"key", b"11"))))

    async with Topics(broker.bootstrap_servers, topic) as topics:
        arrived = values(await topics.read_to_end(topic))
    assert arrived == [b"%d" % number for number in range(12)]


@pytest.fixture
def attempts() -> Iterator[list[str]]:
    """Collect aiokafka's log messages before our filter suppresses any."""
    texts: list[str] = []

    def note(record: logging.LogRecord) -> bool:
        texts.append(str(record.msg))
        return True

    logger = logging.getLogger("aiokafka")
    logger.filters.insert(0, note)
    yield texts
    logger.removeFilter(note)


async def test_library_warnings_repeat_at_most_every_half_minute(
    kafka_proxy: Proxy,
    topics: Topics,
    topic: str,
    attempts: list[str],
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.DEBUG)
    # Other tests have cut connections within the last half minute.
    kafka_log._logged_at.clear()
    await topics.create(topic)

    async with entered(KafkaSink(options(kafka_proxy.address))) as sink:
        caplog.clear()  # drop what the test's admin client logged
        await (await sink.publish(batch(event(topic, b"key", b"a secret"))))
        await kafka_proxy.cut()
        await sink.publish(batch(event(topic)))
        failure = "Unable to connect to broker %s: %s"
        await eventually(lambda: attempts.count(failure) > 3, what="several attempts")

    said = [r.msg for r in caplog.records if r.name.startswith("aiokafka")]
    assert said.count(failure) == 1
    assert len(said) == len(set(said))
    assert "a secret" not in caplog.text
