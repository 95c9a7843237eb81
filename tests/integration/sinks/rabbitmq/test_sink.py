"""A RabbitMQ consumer reads what the sink published, in order, despite faults."""

import asyncio
from typing import Any
lazy from collections.abc import Callable

import pytest
from pamqp import commands

from cdc.errors import RecordTooLarge, SinkUnavailable
from cdc.outbox import batch_of
from cdc.sinks.rabbitmq import routes
from cdc.sinks.rabbitmq.address import parse_url
from cdc.sinks.rabbitmq.connection import connect, request
from cdc.sinks.rabbitmq.fence import queues_of
from tests.integration.sinks.rabbitmq.events import (
    batch,
    event,
    numbers,
    numbers_of,
    sink_to,
)
from tests.servers.rabbitmq import Queues, set_alarm
from tests.waiting import eventually
lazy from cdc.local import LocalRabbitmq

pytestmark = pytest.mark.rabbitmq


async def test_messages_match_the_events_byte_for_byte(
    rabbitmq: LocalRabbitmq, queues: Queues, topic: str
) -> None:
    await queues.create(topic)
    large = bytes(range(256)) * 1000
    given = [event(1), event(2, value=large), event(3, value=None)]

    async with sink_to(rabbitmq.url, topic) as sink:
        await (await sink.publish(batch_of(given)))

    found = await queues.read(topic, 3)
    assert [one.value for one in found] == [b"1", large, b""]
    # RabbitMQ 4 sorts them.
    assert dict(found[0].headers) == dict([*given[0].headers, ("cdc.key", b"k")])
    assert dict(found[2].headers)["cdc.null"] == b"1"
    properties = found[0].properties
    assert (properties.message_id, properties.message_type) == ("1", "t")
    assert (properties.delivery_mode, properties.content_type) == (
        2,
        "application/json",
    )


async def test_thousands_of_events_arrive_in_order(
    rabbitmq: LocalRabbitmq, queues: Queues, topic: str
) -> None:
    await queues.create(topic)

    async with sink_to(rabbitmq.url, topic) as sink:
        deliveries = [
            await sink.publish(batch(*range(start, start + 500), route=route))
            for start in range(0, 5000, 500)
            for route in ("a", "b")
        ]
        async with asyncio.timeout(60):
            await asyncio.gather(*deliveries)

    found = await queues.read(topic, 10_000)
    for route in ("a", "b"):
        own = numbers_of([one for one in found if one.routing_key == route])
        assert own == list(range(5000))


async def test_unroutable_events_wait_in_order_without_blocking_other_routes(
    rabbitmq: LocalRabbitmq, queues: Queues, topic: str
) -> None:
    await queues.create(topic, "a.b")

    async with sink_to(rabbitmq.url, topic) as sink:
        held = await sink.publish(batch(1, 2, 3, route="lost"))
        await (await sink.publish(batch(4, 5)))
        lines = await eventually(lambda: sink.troubles)
        later = await sink.publish(batch(6, route="lost"))
        assert len(lines) == 1
        assert lines[0].startswith("routing key 'lost' leads to no queue: bind one")
        assert lines[0].endswith(", 3 events wait")
        await queues.bind(topic, "lost")
        async with asyncio.timeout(10):
            await asyncio.gather(held, later)
        assert not sink.troubles

    assert await numbers(queues, topic, 6) == [4, 5, 1, 2, 3, 6]


async def test_events_nacked_by_a_full_queue_wait_for_room(
    rabbitmq: LocalRabbitmq, queues: Queues, topic: str
) -> None:
    limits = {"x-max-length": 3, "x-overflow": "reject-publish"}
    await queues.create(topic, arguments=limits)

    async with sink_to(rabbitmq.url, topic) as sink:
        delivery = asyncio.ensure_future(await sink.publish(batch(*range(20))))
        lines = await eventually(lambda: sink.troubles)
        assert "is refused by a queue, which is full" in lines[0]

        async def is_delivered() -> bool:
            await queues.read_to_end(topic, 10.0)
            return delivery.done()

        await eventually(is_delivered)
        await delivery

    # After the first nack, messages go one at a time: no reordering, no duplicates.
    assert numbers_of(await queues.read_to_end(topic, 10.0)) == list(range(20))


async def test_second_leader_waits_for_the_first_connection_to_end(
    rabbitmq: LocalRabbitmq,
    queues: Queues,
    topic: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    await queues.create(topic)
    first, second = sink_to(rabbitmq.url, topic), sink_to(rabbitmq.url, topic)

    async with first:
        await (await first.publish(batch(1)))
        monkeypatch.setattr("cdc.sinks.rabbitmq.fence.LOCK_LIMIT_S", 0.3)
        with pytest.raises(SinkUnavailable, match="an earlier connection of relay"):
            await second.__aenter__()
    # The broker deletes the first one's queue some time after its connection closes.
    monkeypatch.undo()
    second.is_leader = True
    async with second:
        await (await second.publish(batch(2)))

    assert await numbers(queues, topic, 2) == [1, 2]


async def test_replay_can_publish_alongside_the_relay(
    rabbitmq: LocalRabbitmq, queues: Queues, topic: str
) -> None:
    await queues.create(topic)
    beside = sink_to(rabbitmq.url, topic)
    beside.is_leader = False

    async with sink_to(rabbitmq.url, topic), beside:
        await (await beside.publish(batch(1)))

    assert await numbers(queues, topic, 1) == [1]


async def test_oversized_event_is_rejected_after_earlier_ones(
    rabbitmq: LocalRabbitmq, queues: Queues, topic: str
) -> None:
    await queues.create(topic)
    large = b"x" * 101
    given = [event(1), event(2, value=large), event(3), event(4, value=large)]

    async with sink_to(rabbitmq.url, topic, max_message_bytes=100) as sink:
        with pytest.raises(RecordTooLarge, match="event 2 is too large") as refused:
            await sink.publish(batch_of(given))

    (other,) = refused.value.others
    assert "event 4 is too large" in str(other)
    assert await numbers(queues, topic, 1) == [1]


async def test_event_over_the_broker_limit_is_named(
    private_rabbitmq: Callable[..., LocalRabbitmq], topic: str
) -> None:
    broker = await asyncio.to_thread(private_rabbitmq, {"max_message_size": "1000"})
    async with Queues(broker.url, topic) as queues:
        await queues.create_exchange()
        await queues.create(topic)
        given = [event(1), event(2, "other", value=b"x" * 1001), event(3)]

        async with sink_to(broker.url, topic) as sink:
            delivery = await sink.publish(batch_of(given))
            with pytest.raises(RecordTooLarge, match=r"event 2 .* 1000 are") as refused:
                await delivery

    assert refused.value.event_position.startswith("0000-0000000000000002")


async def test_broker_alarm_is_reported_and_pauses_the_timeout(
    rabbitmq: LocalRabbitmq, queues: Queues, topic: str
) -> None:
    await queues.create(topic)
    async with sink_to(rabbitmq.url, topic, delivery_timeout_s=0.5) as sink:
        await (await sink.publish(batch(1)))
        try:
            await asyncio.to_thread(set_alarm, rabbitmq, "memory", is_on=True)
            waiting: Any = await sink.publish(batch(2, 3))
            lines = await eventually(lambda: sink.troubles)
            assert "blocks publishers: low on memory" in lines[0]
            # The alarm outlasts the delivery timeout.
            await asyncio.to_thread(set_alarm, rabbitmq, "memory", is_on=True)
            assert not waiting.done()
        finally:
            await asyncio.to_thread(set_alarm, rabbitmq, "memory", is_on=False)
        async with asyncio.timeout(10):
            await waiting
        assert not sink.troubles

    assert await numbers(queues, topic, 3) == [1, 2, 3]


async def test_deleted_exchange_forces_a_reconnect(
    rabbitmq: LocalRabbitmq, queues: Queues, topic: str
) -> None:
    await queues.create(topic)

    async with sink_to(rabbitmq.url, topic) as sink:
        await queues.ask(commands.Exchange.Delete(exchange=topic))
        with pytest.raises(Exception, match=f"exchange {topic} does not exist"):
            await (await sink.publish(batch(1)))


async def test_deleted_queue_is_reported_only_if_it_had_events(rabbitmq, queues, topic):
    sink = sink_to(rabbitmq.url, topic)
    async with sink:
        delivery = await sink.publish(batch(1))
        await eventually(lambda: sink.troubles, what="the event is unroutable")
        await queues.create(topic)
        await delivery
    assert not sink.lost_topics

    await queues.ask(commands.Queue.Delete(queue=topic))

    async with sink:
        delivery = await sink.publish(batch(2))
        await eventually(lambda: sink.troubles, what="the event is unroutable")
        await queues.create(topic)
        await delivery
    assert list(sink.lost_topics) == ["the queue for routing key 'a.b'"]


async def test_publish_waits_for_a_slow_broker(
    rabbitmq: LocalRabbitmq, queues: Queues, topic: str
) -> None:
    """Otherwise the relay's whole window would wait here, at twice its size."""
    await queues.create(topic)
    many = 2 * routes.MAX_UNCONFIRMED
    async with sink_to(rabbitmq.url, topic) as sink:
        await (await sink.publish(batch(0)))
        await sink.publish(batch(*range(1, many + 1)))
        last = await sink.publish(batch(many + 1))
        queued = len(sink._publisher._routes._queue)
        await last

    assert queued <= routes.MAX_UNCONFIRMED
    assert await numbers(queues, topic, many + 2) == [*range(many + 2)]


async def test_waiting_publish_fails_with_the_connection(
    rabbitmq: LocalRabbitmq, queues: Queues, topic: str
) -> None:
    await queues.create(topic)
    async with sink_to(rabbitmq.url, topic) as sink:
        await (await sink.publish(batch(0)))
        await sink.publish(batch(*range(2 * routes.MAX_UNCONFIRMED)))
        lost = SinkUnavailable("cut off")
        asyncio.get_running_loop().call_soon(sink._connection.abort, lost)

        with pytest.raises(SinkUnavailable, match="cut off"):
            await sink.publish(batch(1))


async def test_connection_holding_a_fallback_lock_queue_blocks_the_next_leader(
    rabbitmq, monkeypatch
):
    """The usual queue is free again once its node has returned."""
    monkeypatch.setattr("cdc.sinks.rabbitmq.fence.LOCK_LIMIT_S", 0.3)
    relay = "x" * 246
    previous = await connect(parse_url(rabbitmq.url))
    declare = request(commands.Queue.Declare, queue=queues_of(relay)[2], exclusive=True)
    try:
        await previous.ask(await previous.open_channel(), declare)
        with pytest.raises(SinkUnavailable, match="an earlier connection of relay"):
            await sink_to(rabbitmq.url, "amq.topic", relay).__aenter__()
    finally:
        await previous.close()
