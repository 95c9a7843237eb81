"""No row content crashes or loops the relay: it is delivered or rejected by name."""

import asyncio
import json

import pytest
from pamqp import commands

from cdc.errors import RecordRefused, SinkUnavailable, SinkUncertain
from cdc.outbox import batch_of
from cdc.outbox.event import position_of
from cdc.sinks.rabbitmq.connection import request
from cdc.sinks.rabbitmq.destination import destination
from tests.integration.sinks.rabbitmq.events import batch, event, numbers, sink_to
from tests.waiting import eventually

pytestmark = pytest.mark.rabbitmq


def with_header(name, value):
    given = event(2)
    given.headers.insert(2, (name, value))
    return given


def task(exchange, routing_key="a.b", **properties):
    message = {
        "exchange": exchange,
        "routing_key": routing_key,
        "properties": properties,
    }
    return with_header("amqp.message", json.dumps(message).encode())._replace(
        value=b'"2"'
    )


async def outcome(sink, given):
    """Publish between two ordinary events, retrying once as a relay would."""
    for _ in range(2):
        try:
            async with asyncio.timeout(60), sink:
                await (await sink.publish(batch_of([event(1), given, event(3)])))
        except RecordRefused as exc:
            is_named = exc.event_position == position_of(given.headers)
            return "rejected" if is_named and "event 2" in str(exc) else "misnamed"
        except (SinkUnavailable, SinkUncertain) as exc:
            failure = exc
        else:
            return "delivered"
    return f"loops: {failure}"


async def test_unusual_rows_are_delivered_or_rejected(rabbitmq, queues, topic):
    await queues.create(topic)
    delivered = [
        *(event(2, key) for key in ("a:b", "a/b", "ä #*", "a\nb", "x" * 255)),
        with_header("CC", b'["audit"]'),
        with_header("BCC", b"[]"),
        with_header("", b"\xff"),
    ]
    rejected = [
        *(with_header("CC", value) for value in (b"audit", None, b"[1]", b"\xff")),
        with_header("x" * 256, b""),
        event(2, "x" * 256),
        task(topic, delivery_mode=3),
        task(topic, headers={"x": float("nan")}),
        task(f"{topic}\n"),
        # Only the broker knows this rule.
        task(topic, reply_to="amq.rabbitmq.reply-to"),
    ]
    names = [
        "x-death",
        "x-delivery-count",
        "x-stream-filter-value",
        "x-amqp-1.0-properties",
    ]
    by_version = [
        *(with_header(name, b"text") for name in names),
        task(topic, headers={"x-death": [1, {}]}),
        task(topic, timestamp=2**63 - 1, priority=255),
        task(topic, delivery_mode=0),
    ]

    async def outcomes(events):
        return [await outcome(sink_to(rabbitmq.url, topic), one) for one in events]

    assert await outcomes(delivered) == ["delivered"] * len(delivered)
    assert await outcomes(rejected) == ["rejected"] * len(rejected)
    assert set(await outcomes(by_version)) <= {"delivered", "rejected"}


async def test_returned_message_with_unusual_properties_waits(rabbitmq, queues, topic):
    await queues.create(topic, "a.b")
    given = task(topic, "lost", timestamp=2**63 - 1, priority=1, correlation_id="c")

    async with sink_to(rabbitmq.url, topic) as sink:
        await sink.publish(batch_of([given]))
        (trouble,) = await eventually(lambda: sink.troubles)
        await (await sink.publish(batch(3)))

    assert "leads to no queue" in trouble


@pytest.mark.parametrize("suffix", ["/%2F'$", "ä" * 110, "x" + "ä" * 110], ids=len)
async def test_exchange_with_any_name_is_waited_for(rabbitmq, queues, topic, suffix):
    await queues.create(topic)
    name = topic + suffix

    async with sink_to(rabbitmq.url, "{tenant}", topic) as sink:
        delivery = await sink.publish(batch(1, route=destination(name, "a/b", "")))
        (trouble,) = await eventually(lambda: sink.troubles)
        assert f"exchange '{name}' waits for its exchange" in trouble
        await queues.ask(request(commands.Exchange.Declare, exchange=name))
        await queues.ask(
            request(commands.Queue.Bind, queue=topic, exchange=name, routing_key="a/b")
        )
        await asyncio.wait_for(delivery, 30)

    assert await numbers(queues, topic, 1) == [1]
