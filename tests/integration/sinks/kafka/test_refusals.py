"""What the broker refuses: named, remembered, and nothing overtakes it."""

from __future__ import annotations

import asyncio
import contextlib
import re
import subprocess
from typing import TYPE_CHECKING, Any

import pytest
from aiokafka.errors import kafka_errors

from cdc.errors import CdcError, RecordRefused, SinkDenied, SinkUncertain
from cdc.sinks.kafka.encoding import partition_of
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

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from cdc.local import LocalKafka
    from cdc.outbox import Event
    from tests.servers.kafka import Topics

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
    """Do what sessions do: enter, publish, and again after a retryable failure."""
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


async def test_a_record_above_our_limit_is_refused_and_nothing_behind_it_goes(
    kafka: Any, topics: Topics, topic: str
) -> None:
    """D03: named with id, size and limit; what was before it is published."""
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


async def test_batches_before_a_refusal_are_still_acknowledged(
    kafka: Any, topics: Topics, topic: str
) -> None:
    await topics.create(topic)

    async with entered(KafkaSink(options(kafka.bootstrap_servers))) as sink:
        before = await sink.publish(batch(events(topic, 5)))
        with pytest.raises(RecordRefused):
            await sink.publish(batch(event(topic, b"key", b"x" * 1_200_000)))
        await before

    assert len(await topics.read(topic, 5)) == 5


async def test_a_record_above_the_topics_limit_is_refused_with_that_limit(
    kafka: Any, topics: Topics, topic: str
) -> None:
    """D03: here the broker answers; the batch before it arrives, none behind it."""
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


async def test_nothing_overtakes_a_refusal_on_an_empty_partition(
    kafka: Any, topics: Topics, topic: str
) -> None:
    """The broker would take what is queued behind: it has no sequence to miss."""
    await topics.create(topic, configs={"max.message.bytes": "100000"})

    async with entered(KafkaSink(options(kafka.bootstrap_servers))) as sink:
        refused = await sink.publish(batch(event(topic, b"key", b"x" * 200_000)))
        behind = await sink.publish(batch(events(topic, 3)))
        for delivery in (refused, behind):
            with pytest.raises(RecordRefused):
                await delivery

    assert await topics.read_to_end(topic) == []


async def test_nothing_overtakes_a_refusal_however_busy_the_sink_is(
    kafka: Any, topics: Topics, topic: str
) -> None:
    """Batches for other partitions wake the client just when the refusal arrives."""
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


async def test_a_refused_record_is_named_with_the_brokers_reason_at_once(
    kafka: Any, topics: Topics, topic: str
) -> None:
    """Not the first of its batch, and nothing is tried a second time.

    Others that are refused with it are named, too: they need no attempt of their own.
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


async def test_what_arrives_with_a_refused_batch_counts_as_delivered(
    kafka: Any, topics: Topics, topic: str
) -> None:
    """Both go in one request; only one of them has to be sent again."""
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


async def test_a_topics_own_limit_makes_batches_smaller_and_nothing_is_refused(
    kafka: Any, topics: Topics, topic: str
) -> None:
    await topics.create(topic, configs={"max.message.bytes": "2000"})

    async with entered(KafkaSink(options(kafka.bootstrap_servers))) as sink:
        await (await sink.publish(batch(events(topic, 200))))

    arrived = values(await topics.read(topic, 200))
    assert arrived == [b"%d" % number for number in range(200)]


@pytest.mark.parametrize("code", [10, 18])
async def test_a_batch_that_is_too_large_is_sent_again_in_smaller_ones(
    topics: Topics, topic: str, produce_proxy: KafkaProxy, code: int
) -> None:
    """D03: with errors 10 and 18 for several records they are split, down to one."""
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


async def test_splitting_ends_with_the_one_record_that_is_refused(
    topics: Topics, topic: str, produce_proxy: KafkaProxy
) -> None:
    await topics.create(topic)
    sink = KafkaSink(options(produce_proxy.address))
    given = events(topic, 8)
    produce_proxy.fail_produce(*[10] * 100)

    with pytest.raises(RecordRefused, match=given[0].event_id):
        await resend(sink, given, attempts=10)


async def test_a_refused_commit_time_is_replaced_by_the_time_of_publishing(
    kafka: Any, topics: Topics, topic: str
) -> None:
    """A row that old must not stop the relay."""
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


async def test_a_time_in_the_future_is_replaced_too(
    kafka: Any, topics: Topics, topic: str
) -> None:
    """The database's clock may be ahead of the broker's."""
    # The default of Kafka 4; before it a broker took any future.
    an_hour = {"message.timestamp.after.max.ms": "3600000"}
    await topics.create(topic, configs=an_hour)
    given = [event(topic, b"key", b"early", timestamp_ms=now_ms() + 3 * DAY_MS)]

    await resend(KafkaSink(options(kafka.bootstrap_servers)), given, attempts=5)

    (record,) = await topics.read(topic, 1)
    assert record.timestamp <= now_ms()


async def test_clocks_that_differ_are_told_and_repeat_nothing_for_ever(
    topics: Topics, topic: str, produce_proxy: KafkaProxy
) -> None:
    """A broker whose clock is far from ours refuses the time of publishing, too."""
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
async def test_an_error_is_named_with_its_topic_and_breaks_the_sink(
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
async def test_what_passes_by_itself_is_retried_without_a_repeat(
    topics: Topics, topic: str, produce_proxy: KafkaProxy, code: int
) -> None:
    """The broker had taken the batch; resending an idempotent one adds nothing."""
    await topics.create(topic)
    produce_proxy.fail_produce(code)

    async with entered(KafkaSink(options(produce_proxy.address))) as sink:
        await (await sink.publish(batch(events(topic, 3))))

    assert produce_proxy.failed == 1
    assert values(await topics.read_to_end(topic)) == [b"0", b"1", b"2"]


async def test_errors_without_end_and_reason_are_a_refusal_the_second_time(
    topics: Topics, topic: str, produce_proxy: KafkaProxy
) -> None:
    """They may pass; what does not must not have all else repeated for ever."""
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
    """Deliver one event after the other."""
    loop = asyncio.get_running_loop()
    end = loop.time() + for_s
    while loop.time() < end:
        await (await sink.publish(batch(event(topic))))


async def test_a_topic_that_takes_nothing_ends_one_session_and_no_second(
    topics: Topics, topic: str, produce_proxy: KafkaProxy
) -> None:
    """With each session all that others have taken since would come again."""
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

    # Twice is the one that had no outcome when the first session ended.
    assert values(await topics.read_to_end(stalled)) == [b"0", b"0", b"1", b"2"]


def test_every_error_code_of_kafka_is_known(local_kafka: LocalKafka) -> None:
    """As Kafka itself prints them, with what may be tried again."""
    command = local_kafka._jars.command([], "org.apache.kafka.common.protocol.Errors")
    printed = subprocess.run(command, capture_output=True, text=True, check=True)
    rows = re.findall(r"<td>(\w+)</td><td>(-?\d+)</td><td>(\w+)</td>", printed.stdout)

    assert len(rows) > 100
    assert {code for _, code, _ in rows if int(code) not in kafka_errors} == set()
    for name, code, retriable in rows:
        if kafka_errors[int(code)].message == name and int(code) > 72:
            assert str(kafka_errors[int(code)].retriable) == retriable, name
