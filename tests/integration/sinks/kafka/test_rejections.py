"""A rejected record is identified and remembered, and no later event overtakes it."""

import asyncio
import contextlib
import re
import subprocess
from typing import Any
lazy from collections.abc import AsyncIterator

import pytest
from aiokafka.errors import kafka_errors

from cdc.errors import CdcError, RecordRefused, SinkDenied, SinkUncertain
from cdc.sinks.kafka.partitioner import partition_of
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
from tests.servers.kafka_proxy import KafkaProxy
lazy from cdc.local import LocalKafka
lazy from cdc.outbox import Event
lazy from tests.servers.kafka import Topics

pytestmark = pytest.mark.kafka

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
COMPACTED = {"cleanup.policy": "compact"}
INVALID_TIMESTAMP = 32


@pytest.fixture
async def produce_proxy(
    local_kafka: LocalKafka, kafka_proxy_port: int
) -> AsyncIterator[KafkaProxy]:
    port = local_kafka.port("PROXIED")
    async with KafkaProxy(port, listen_port=kafka_proxy_port) as proxy:
        yield proxy


async def resend(sink: KafkaSink, given: list[Event], *, attempts: int) -> int:
    """Enter the sink and publish, retrying after a retryable error like a relay."""
    for attempt in range(1, attempts + 1):
        async with entered(sink):
            try:
                await (await sink.publish(batch(given)))
            except CdcError as exc:
                if not exc.retryable:
                    raise
            else:
                return attempt
    raise AssertionError(f"not through after {attempts} attempts")


async def test_record_above_max_request_bytes_is_rejected_and_stops_later_ones(
    kafka: Any, topics: Topics, topic: str
) -> None:
    """The error has id, size and limit, and earlier events are published."""
    await topics.create(topic)
    large = event(topic, b"key", b"x" * 1_200_000)
    given = [*events(topic, 3), large, *events(topic, 3)]

    async with entered(KafkaSink(options(kafka.bootstrap_servers))) as sink:
        with pytest.raises(RecordRefused) as refusal:
            await sink.publish(batch(given))
        with pytest.raises(RecordRefused) as again:
            await sink.publish(batch(events(topic, 1)))

    assert large.event_id in str(refusal.value)
    assert "1048576" in str(refusal.value)
    assert again.value is refusal.value
    records = await topics.read(topic, 3)
    assert values(records) == [b"0", b"1", b"2"]


async def test_batches_before_a_rejection_are_still_acknowledged(
    kafka: Any, topics: Topics, topic: str
) -> None:
    await topics.create(topic)

    async with entered(KafkaSink(options(kafka.bootstrap_servers))) as sink:
        before = await sink.publish(batch(events(topic, 5)))
        with pytest.raises(RecordRefused):
            await sink.publish(batch(event(topic, b"key", b"x" * 1_200_000)))
        await before

    assert len(await topics.read(topic, 5)) == 5


async def test_record_above_the_topic_limit_is_rejected_and_the_error_gives_the_limit(
    kafka: Any, topics: Topics, topic: str
) -> None:
    """The broker rejects it. The batch before it arrives, and no later one."""
    await topics.create(topic, configs={"max.message.bytes": "100000"})
    large = event(topic, b"key", b"x" * 200_000)

    async with entered(KafkaSink(options(kafka.bootstrap_servers))) as sink:
        before = await sink.publish(batch(events(topic, 3)))
        refused = await sink.publish(batch(large))
        behind = await sink.publish(batch(events(topic, 3)))
        await before
        with pytest.raises(RecordRefused, match="100000") as refusal:
            await refused
        with pytest.raises(RecordRefused):
            await behind

    assert large.event_id in str(refusal.value)
    assert values(await topics.read_to_end(topic)) == [b"0", b"1", b"2"]


async def test_nothing_overtakes_a_rejection_on_an_empty_partition(
    kafka: Any, topics: Topics, topic: str
) -> None:
    """The broker has no sequence number yet, so it would accept the next batch."""
    await topics.create(topic, configs={"max.message.bytes": "100000"})

    async with entered(KafkaSink(options(kafka.bootstrap_servers))) as sink:
        refused = await sink.publish(batch(event(topic, b"key", b"x" * 200_000)))
        behind = await sink.publish(batch(events(topic, 3)))
        for delivery in (refused, behind):
            with pytest.raises(RecordRefused):
                await delivery

    assert await topics.read_to_end(topic) == []


async def test_nothing_overtakes_a_rejection_under_load(
    kafka: Any, topics: Topics, topic: str
) -> None:
    """Batches for other partitions wake the client just as the rejection arrives."""
    busy = await topics.create(f"{topic}.busy", partitions=50)
    keys = {partition_of(b"%d" % number, 50): b"%d" % number for number in range(1000)}
    sink = KafkaSink(options(kafka.bootstrap_servers))
    for attempt in range(3):
        compacted = await topics.create(f"{topic}.{attempt}", configs=COMPACTED)
        async with entered(sink):
            await (await sink.publish(batch([event(busy, k) for k in keys.values()])))
            refused = await sink.publish(batch(event(compacted, None)))
            behind = await sink.publish(batch(event(compacted, b"key")))
            with contextlib.suppress(RecordRefused):
                for key in keys.values():
                    await sink.publish(batch(event(busy, key)))
                    await asyncio.sleep(0)
            for delivery in (refused, behind):
                with pytest.raises(RecordRefused):
                    await delivery
        assert await topics.read_to_end(compacted) == []


async def test_rejected_record_is_named_at_once_with_the_reason(
    kafka: Any, topics: Topics, topic: str
) -> None:
    """It is not the first of its batch, and nothing is retried.

    Other records rejected with it are named too, so they need no separate attempt.
    """
    await topics.create(topic, configs=COMPACTED)
    given = [event(topic, key) for key in (b"a", b"b", None, None)]
    place = "0000-0000000000000ABC-00000003"
    given[3].headers.append(("cdc.position", place.encode()))

    async with entered(KafkaSink(options(kafka.bootstrap_servers))) as sink:
        with pytest.raises(RecordRefused) as refusal:
            await (await sink.publish(batch(given)))

    said = str(refusal.value)
    assert said.startswith(f"event {given[2].event_id} (one of a batch of 4 from")
    assert f"topic {topic}, partition 0: [Error 87] INVALID_RECORD" in said
    assert "without key" in said
    assert [one.event_position for one in refusal.value.others] == [place]


async def test_batch_accepted_alongside_a_rejected_one_is_delivered(
    kafka: Any, topics: Topics, topic: str
) -> None:
    """Both are in one request, but only one has to be resent."""
    good = await topics.create(f"{topic}.good", partitions=20)
    bad = await topics.create(f"{topic}.bad", configs=COMPACTED)

    async with entered(KafkaSink(options(kafka.bootstrap_servers))) as sink:
        await (await sink.publish(batch(event(good), event(bad))))
        delivered = sink.publish(batch([event(good, b"%d" % n) for n in range(100)]))
        refused = sink.publish(batch(event(bad, None)))
        first, second = [await one for one in (delivered, refused)]
        with pytest.raises(RecordRefused):
            await second
        await first


async def test_topic_limit_shrinks_batches_without_a_rejection(
    kafka: Any, topics: Topics, topic: str
) -> None:
    await topics.create(topic, configs={"max.message.bytes": "2000"})

    async with entered(KafkaSink(options(kafka.bootstrap_servers))) as sink:
        await (await sink.publish(batch(events(topic, 200))))

    arrived = values(await topics.read(topic, 200))
    assert arrived == [b"%d" % number for number in range(200)]


@pytest.mark.parametrize("code", [10, 18])
async def test_oversized_batch_is_resent_in_smaller_ones(
    topics: Topics, topic: str, produce_proxy: KafkaProxy, code: int
) -> None:
    """Errors 10 and 18 split a batch, down to a single record."""
    await topics.create(topic)
    sink = KafkaSink(options(produce_proxy.address))
    given = events(topic, 8)
    produce_proxy.fail_produce(code)

    async with entered(sink):
        delivery = await sink.publish(batch(given))
        with pytest.raises(SinkUncertain, match="too large"):
            await delivery

    limit = sink._state.learned.batch_limits[topic]
    assert limit < sum(len(one.event_id) for one in given)
    assert await resend(sink, given, attempts=2) == 1
    produce_proxy.fail_produce(code)
    async with entered(sink):
        with pytest.raises(SinkUncertain):
            await (await sink.publish(batch(given)))
    assert sink._state.learned.batch_limits[topic] < limit


async def test_rejected_batch_is_split_until_the_bad_record_is_found(
    topics: Topics, topic: str, produce_proxy: KafkaProxy
) -> None:
    await topics.create(topic)
    sink = KafkaSink(options(produce_proxy.address))
    given = events(topic, 8)
    produce_proxy.fail_produce(*[10] * 100)

    with pytest.raises(RecordRefused, match=given[0].event_id):
        await resend(sink, given, attempts=10)


async def test_rejected_commit_time_is_replaced_by_the_publish_time(
    kafka: Any, topics: Topics, topic: str
) -> None:
    """An old row must not stop the relay."""
    an_hour = {"message.timestamp.before.max.ms": str(HOUR_MS)}
    await topics.create(topic, configs=an_hour)
    old_ms, recent_ms = now_ms() - 2 * HOUR_MS, now_ms() - 1000
    given = [
        event(topic, b"key", b"old", timestamp_ms=old_ms),
        event(topic, b"key", b"recent", timestamp_ms=recent_ms),
    ]
    sink = KafkaSink(options(kafka.bootstrap_servers))

    await resend(sink, given, attempts=5)

    old, recent = (await topics.read(topic, 2))[-2:]
    assert (old.value, recent.value) == (b"old", b"recent")
    assert abs(old.timestamp - now_ms()) < HOUR_MS


async def test_future_timestamp_is_replaced(
    kafka: Any, topics: Topics, topic: str
) -> None:
    """The database's clock may be ahead of the broker's."""
    # This is Kafka 4's default; earlier brokers accepted any future timestamp.
    an_hour = {"message.timestamp.after.max.ms": "3600000"}
    await topics.create(topic, configs=an_hour)
    given = [event(topic, b"key", b"early", timestamp_ms=now_ms() + 3 * DAY_MS)]

    await resend(KafkaSink(options(kafka.bootstrap_servers)), given, attempts=5)

    (record,) = await topics.read(topic, 1)
    assert record.timestamp <= now_ms()


async def test_clock_skew_is_reported_instead_of_retried_forever(
    topics: Topics, topic: str, produce_proxy: KafkaProxy
) -> None:
    """A broker whose clock is far from ours also rejects the time of publishing."""
    await topics.create(topic)
    produce_proxy.fail_topic(topic, INVALID_TIMESTAMP)
    sink = KafkaSink(options(produce_proxy.address))

    with pytest.raises(RecordRefused, match="clock"):
        await resend(sink, events(topic, 2), attempts=5)


@pytest.mark.parametrize(
    ("code", "error"),
    [
        (29, SinkDenied),
        (31, SinkDenied),
        (45, SinkUncertain),
        (90, SinkUncertain),
        (76, RecordRefused),
        (87, RecordRefused),
    ],
)
async def test_error_names_its_topic_and_forces_a_reconnect(
    topics: Topics,
    topic: str,
    produce_proxy: KafkaProxy,
    code: int,
    error: type[CdcError],
) -> None:
    """A producer is not used again after a failed batch."""
    await topics.create(topic)
    sink = KafkaSink(options(produce_proxy.address))
    produce_proxy.fail_produce(code)

    async with entered(sink):
        delivery = await sink.publish(batch(events(topic, 2)))
        with pytest.raises(error, match=topic):
            await delivery
        with pytest.raises(error, match=topic):
            await sink.publish(batch(events(topic, 2)))

    assert await resend(sink, events(topic, 2), attempts=1) == 1


@pytest.mark.parametrize("code", [2, 5, 6, 7, 19, 20, 44, 89, -1, 999])
async def test_transient_error_is_retried_without_a_duplicate(
    topics: Topics, topic: str, produce_proxy: KafkaProxy, code: int
) -> None:
    """The broker had appended the batch, and deduplicates the retry."""
    await topics.create(topic)
    produce_proxy.fail_produce(code)

    async with entered(KafkaSink(options(produce_proxy.address))) as sink:
        await (await sink.publish(batch(events(topic, 3))))

    assert produce_proxy.failed == 1
    assert values(await topics.read_to_end(topic)) == [b"0", b"1", b"2"]


async def test_persistent_unknown_error_is_a_rejection_the_second_time(
    topics: Topics, topic: str, produce_proxy: KafkaProxy
) -> None:
    """It may be transient, but if not, it must not cause endless resends."""
    await topics.create(topic)
    sink = KafkaSink(options(produce_proxy.address, delivery_timeout_s=0.5))
    given = event(topic)
    produce_proxy.fail_produce(*[-1] * 100)

    for error in (SinkUncertain, RecordRefused):
        async with entered(sink):
            with pytest.raises(error, match=given.event_id) as failure:
                await (await sink.publish(batch(given)))
            assert "UnknownError" in str(failure.value)


async def flow(sink: KafkaSink, topic: str, *, for_s: float) -> None:
    """Deliver events one at a time."""
    loop = asyncio.get_running_loop()
    end = loop.time() + for_s
    while loop.time() < end:
        await (await sink.publish(batch(event(topic))))


async def test_stalled_topic_causes_only_one_reconnect(
    topics: Topics, topic: str, produce_proxy: KafkaProxy
) -> None:
    """Each new session would resend what the other topics have accepted since."""
    free = await topics.create(f"{topic}.free")
    stalled = await topics.create(f"{topic}.stalled")
    limit_s = 1.0
    sink = KafkaSink(options(produce_proxy.address, delivery_timeout_s=limit_s))
    not_enough_replicas = 20
    produce_proxy.fail_topic(stalled, not_enough_replicas)

    async with entered(sink):
        await sink.publish(batch(event(stalled, b"k", b"0")))
        with pytest.raises(SinkUncertain, match=stalled):
            await flow(sink, free, for_s=60)
    async with entered(sink):
        held = [
            await sink.publish(batch(event(stalled, b"k", value)))
            for value in (b"0", b"1", b"2")
        ]
        await flow(sink, free, for_s=2 * limit_s)
        assert "NotEnoughReplicas" in sink.troubles[0]
        produce_proxy.fail_topic(stalled, 0)
        async with asyncio.timeout(15):
            for delivery in held:
                await delivery
        assert sink.troubles == []

    # The duplicate is the event that was in flight when the first session ended.
    assert values(await topics.read_to_end(stalled)) == [b"0", b"0", b"1", b"2"]


def test_every_kafka_error_code_is_known(local_kafka: LocalKafka) -> None:
    """Names and retriability are compared with Kafka's own list."""
    command = local_kafka._jars.command([], "org.apache.kafka.common.protocol.Errors")
    printed = subprocess.run(command, capture_output=True, text=True, check=True)
    rows = re.findall(r"<td>(\w+)</td><td>(-?\d+)</td><td>(\w+)</td>", printed.stdout)

    assert len(rows) > 100
    assert {code for _, code, _ in rows if int(code) not in kafka_errors} == set()
    for name, code, retriable in rows:
        if kafka_errors[int(code)].message == name and int(code) > 72:
            assert str(kafka_errors[int(code)].retriable) == retriable, name
