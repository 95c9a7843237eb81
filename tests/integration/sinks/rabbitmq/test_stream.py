"""A stream stores every event once, whatever is resent."""

import asyncio
from dataclasses import replace
from typing import Any

import pytest
from pamqp import commands
from pydantic import SecretStr

from cdc.check_result import Status
from cdc.errors import (
    RecordTooLarge,
    RequirementMissing,
    SinkDenied,
    SinkUnavailable,
    SinkUncertain,
)
from cdc.outbox import batch_of
from cdc.sinks.rabbitmq.settings import RabbitmqSettings
from cdc.sinks.rabbitmq.stream.sink import StreamSink
from cdc.testing import MemoryPositions
from tests.integration.sinks.rabbitmq.events import batch, event, numbers_of
from tests.servers.rabbitmq import Queues, Streams, set_alarm
lazy from cdc.local import LocalRabbitmq

pytestmark = pytest.mark.rabbitmq


def stream_to(url: str, stream: str, **options: Any) -> StreamSink:
    """Return the sink of a leading relay."""
    settings = RabbitmqSettings(
        url=SecretStr(url), exchange=stream, stream=True, **options
    )
    sink = StreamSink(settings, stream, MemoryPositions())
    sink.is_leader = True
    return sink


async def publish_one_by_one(sink: StreamSink, numbers: range) -> None:
    """Send each event once the previous one is confirmed."""
    async with asyncio.timeout(20):
        for number in numbers:
            await (await sink.publish(batch(number)))


@pytest.fixture
async def streams(rabbitmq: LocalRabbitmq, topic: str) -> Streams:
    """A stream named ``topic``, and a reader for it."""
    assert await stream_to(rabbitmq.stream_url, topic).make() == [
        f"stream {topic} created"
    ]
    return Streams(rabbitmq.url)


async def test_amqp_consumer_sees_the_usual_message_format(
    rabbitmq: LocalRabbitmq, streams: Streams, topic: str
) -> None:
    given = [event(1), event(2, value=bytes(range(256)) * 1000), event(3, value=None)]

    async with stream_to(rabbitmq.stream_url, topic) as sink:
        await (await sink.publish(batch_of(given)))

    found = await streams.read(topic, 3)
    assert [one.value for one in found] == [b"1", given[1].value, b""]
    assert dict(found[0].headers) == dict([*given[0].headers, ("cdc.key", b"k")])
    assert ("cdc.null", b"1") in found[2].headers
    assert found[0].routing_key == "a.b"
    properties = found[0].properties
    assert properties.message_id == "1"
    assert properties.content_type == "application/json"


async def test_resent_events_are_deduplicated(
    rabbitmq: LocalRabbitmq, streams: Streams, topic: str
) -> None:
    sink = stream_to(rabbitmq.stream_url, topic)
    async with sink:
        await (await sink.publish(batch(1, 2, 3)))
    for first in (2, 1):
        sink.is_leader = True
        async with sink:
            await (await sink.publish(batch(*range(first, 6))))

    assert numbers_of(await streams.read(topic, 5)) == [1, 2, 3, 4, 5]


async def test_two_concurrent_relays_cause_no_duplicates(
    rabbitmq: LocalRabbitmq, streams: Streams, topic: str
) -> None:
    one = stream_to(rabbitmq.stream_url, topic)
    other = stream_to(rabbitmq.stream_url, topic)

    async def send(sink: StreamSink) -> None:
        for start in range(0, 2000, 100):
            await (await sink.publish(batch(*range(start, start + 100))))

    async with one, other:
        await asyncio.gather(send(one), send(other))

    assert numbers_of(await streams.read(topic, 2000)) == list(range(2000))


async def test_late_and_post_restore_events_are_not_deduplicated(
    rabbitmq: LocalRabbitmq, streams: Streams, topic: str
) -> None:
    """A parked event has an old position, and so do new events after a restore."""
    sink = stream_to(rabbitmq.stream_url, topic)
    async with sink:
        await (await sink.publish(batch(5, 6)))
        await (await sink.publish(replace(batch(1), is_late=True)))
    sink.is_leader, sink.history = True, "restored"
    async with sink:
        await (await sink.publish(batch(2)))
    async with sink:  # a replay
        await (await sink.publish(batch(3)))

    assert numbers_of(await streams.read(topic, 5)) == [5, 6, 1, 2, 3]


async def test_missing_stream_is_reported_and_created(
    rabbitmq: LocalRabbitmq, topic: str
) -> None:
    sink = stream_to(rabbitmq.stream_url, topic)

    with pytest.raises(RequirementMissing, match=f"stream {topic} on .* not") as no:
        await sink.__aenter__()
    assert "cdc init" in no.value.hint
    assert "CDC_RABBITMQ__EXCHANGE" in no.value.hint
    assert (await sink.check(()))[1].status is Status.FAILURE
    assert await sink.make() == [f"stream {topic} created"]
    assert await sink.make() == []

    assert {one.status for one in await sink.check(())} == {Status.OK}


@pytest.mark.usefixtures("streams")
async def test_deleted_stream_forces_a_reconnect(
    rabbitmq: LocalRabbitmq, topic: str
) -> None:
    async with stream_to(rabbitmq.stream_url, topic) as sink:
        await (await sink.publish(batch(1)))
        async with Queues(rabbitmq.url, topic) as queues:
            await queues.ask(commands.Queue.Delete(queue=topic))

        with pytest.raises(SinkUncertain, match=f"stream {topic}"):
            await publish_one_by_one(sink, range(2, 100_000))


@pytest.mark.usefixtures("streams")
async def test_recreated_stream_is_reported_as_lost(rabbitmq, topic):
    sink = stream_to(rabbitmq.stream_url, topic)
    for _ in range(2):
        sink.is_leader = True
        async with sink:
            await (await sink.publish(batch(1)))
    assert not sink.lost_topics

    async with Queues(rabbitmq.url, topic) as queues:
        await queues.ask(commands.Queue.Delete(queue=topic))
    await sink.make()

    async with sink:
        assert list(sink.lost_topics) == [f"stream {topic}"]


async def test_event_larger_than_a_frame_is_rejected_after_earlier_ones(
    rabbitmq: LocalRabbitmq, streams: Streams, topic: str
) -> None:
    given = [event(1), event(2, value=b"x" * (1 << 20)), event(3)]

    async with stream_to(rabbitmq.stream_url, topic) as sink:
        with pytest.raises(RecordTooLarge, match="event 2 is too large") as refused:
            await sink.publish(batch_of(given))

    assert "stream.frame_max" in refused.value.hint
    assert numbers_of(await streams.read(topic, 1)) == [1]


async def test_size_limit_learned_from_large_headers_is_valid_for_other_events(
    rabbitmq: LocalRabbitmq, streams: Streams, topic: str
) -> None:
    """The relay uses that limit to reject other events unsent, and may skip them."""
    headers = [*event(1).headers, ("large", b"x" * (1 << 20))]
    sink = stream_to(rabbitmq.stream_url, topic)

    async with sink:
        with pytest.raises(RecordTooLarge) as refused:
            await sink.publish(batch_of([event(1)._replace(headers=headers)]))
    too = event(3, value=b"x" * refused.value.limit_bytes)
    async with sink:
        with pytest.raises(RecordTooLarge):
            await sink.publish(batch_of([event(2), too]))

    assert numbers_of(await streams.read(topic, 1)) == [2]


async def test_non_stream_port_error_names_the_plugin(
    rabbitmq: LocalRabbitmq, topic: str
) -> None:
    for url in ("amqp://127.0.0.1:1", rabbitmq.url):
        with pytest.raises(SinkUnavailable) as no:
            await stream_to(url, topic).__aenter__()
        assert "rabbitmq-plugins enable rabbitmq_stream" in no.value.hint


@pytest.mark.parametrize(
    ("login", "vhost", "said"),
    [
        ("guest:wrong", "", "refuses the login"),
        ("guest:guest", "/elsewhere", "virtual host elsewhere"),
    ],
)
async def test_failed_login_is_reported_without_the_password(
    rabbitmq: LocalRabbitmq, topic: str, login: str, vhost: str, said: str
) -> None:
    url = rabbitmq.stream_url.replace("guest:guest", login) + vhost

    with pytest.raises(SinkDenied, match=said) as refused:
        await stream_to(url, topic).__aenter__()

    assert "wrong" not in f"{refused.value} {refused.value.hint}"


async def test_disk_alarm_is_reported_and_causes_no_duplicates(
    rabbitmq: LocalRabbitmq, streams: Streams, topic: str
) -> None:
    """RabbitMQ does not notify an existing publisher, but it rejects new ones."""
    sink = stream_to(rabbitmq.stream_url, topic, delivery_timeout_s=1)
    try:
        async with sink:
            await (await sink.publish(batch(0)))
            await asyncio.to_thread(set_alarm, rabbitmq, "disk", is_on=True)
            # Messages that reach the broker together with the first are still accepted.
            with pytest.raises(SinkUncertain, match="has not confirmed") as silent:
                await publish_one_by_one(sink, range(1, 10))
        with pytest.raises(SinkUnavailable, match="has an alarm") as refused:
            await sink.__aenter__()
        assert silent.value.hint == refused.value.hint
        assert "rabbitmq-diagnostics alarms" in refused.value.hint
    finally:
        await asyncio.to_thread(set_alarm, rabbitmq, "disk", is_on=False)

    sink.is_leader = True
    async with sink:
        await (await sink.publish(batch(*range(11))))
    assert numbers_of(await streams.read(topic, 11)) == list(range(11))


@pytest.mark.usefixtures("streams")
async def test_delivery_fails_if_the_connection_is_lost_while_declaring_a_publisher(
    rabbitmq: LocalRabbitmq, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In a cluster, the response may arrive with the news that the leader is gone."""
    async with stream_to(rabbitmq.stream_url, topic) as sink:
        connection = sink._connection
        ask = connection.ask

        async def ask_and_lose(*request: Any) -> bytes:
            response = await ask(*request)
            connection.abort(SinkUncertain("another leader"))
            return response

        monkeypatch.setattr(connection, "ask", ask_and_lose)

        with pytest.raises(SinkUncertain, match="another leader"):
            await publish_one_by_one(sink, range(1))
