"""Rows that name their exchange are never lost, and never delay other rows."""

import asyncio
import json
import shlex
from typing import Any

import pytest
from pamqp import commands

from cdc.outbox import EventBatch, batch_of
from cdc.outbox.headers_column import PREBUILT_HEADER
from tests.integration.sinks.rabbitmq.events import batch, event, numbers, sink_to
from tests.waiting import eventually
lazy from cdc.local import LocalRabbitmq
lazy from tests.servers.rabbitmq import Queues

pytestmark = pytest.mark.rabbitmq


def finished(number: int, queue: str, exchange: str = "", **message: Any) -> EventBatch:
    """Return an event that holds a prebuilt message for a queue."""
    given = {"exchange": exchange, "routing_key": queue} | message
    one = event(number, value=f'"{number}"'.encode())
    one.headers.insert(2, (PREBUILT_HEADER, json.dumps(given).encode()))
    return batch_of([one])


async def test_message_waits_for_its_queue_and_arrives_unchanged(
    rabbitmq: LocalRabbitmq, queues: Queues, topic: str
) -> None:
    await queues.create(topic)
    headers = {"timelimit": [None, 30.5], "retries": 0, "shadow": None, "stamps": {}}
    properties = {"correlation_id": "c", "priority": 3, "headers": headers}
    task = f"{topic}-tasks"

    async with sink_to(rabbitmq.url, topic) as sink:
        held = await sink.publish(finished(1, task, properties=properties))
        later = await sink.publish(finished(2, task))
        await (await sink.publish(batch(3)))
        (line,) = await eventually(lambda: sink.troubles)
        assert line.startswith(f"queue '{task}' does not exist")
        await queues.ask(commands.Queue.Declare(queue=task, durable=True))
        async with asyncio.timeout(10):
            await asyncio.gather(held, later)
        assert not sink.troubles

    first, second = await queues.read(task, 2)
    assert (first.value, second.value) == (b"1", b"2")
    found = first.properties
    assert (found.correlation_id, found.priority, found.message_id) == ("c", 3, "1")
    assert found.headers == headers
    assert found.delivery_mode == 2


async def test_missing_exchange_blocks_only_its_own_messages(
    rabbitmq: LocalRabbitmq, queues: Queues, topic: str
) -> None:
    await queues.create(topic)
    missing = f"{topic}-later"

    async with sink_to(rabbitmq.url, topic) as sink:
        held = await sink.publish(finished(1, "a", missing))
        await (await sink.publish(batch(2)))
        (line,) = await eventually(lambda: sink.troubles)
        assert "waits for its exchange, which does not exist, 1 event waits" in line
        declare = commands.Exchange.Declare(exchange=missing, exchange_type="fanout")
        await queues.ask(declare)
        await queues.ask(commands.Queue.Declare(queue=f"{topic}-q", durable=True))
        bind = commands.Queue.Bind(queue=f"{topic}-q", exchange=missing)
        await queues.ask(bind)
        async with asyncio.timeout(10):
            await held

        # Delete an exchange that the sink has seen: the next connection checks again.
        await queues.ask(commands.Exchange.Delete(exchange=missing))
        with pytest.raises(Exception, match=f"no exchange '{missing}'"):
            await (await sink.publish(finished(3, "a", missing)))

    assert await numbers(queues, topic, 1) == [2]


async def test_non_mandatory_message_does_not_wait_for_its_exchange(
    rabbitmq: LocalRabbitmq, queues: Queues, topic: str
) -> None:
    """Celery workers declare the events exchange only when they send events."""
    await queues.create(topic)
    missing = f"{topic}-missing"
    async with sink_to(rabbitmq.url, topic) as sink, asyncio.timeout(10):
        await (await sink.publish(finished(1, "a", missing, mandatory=False)))
        await (await sink.publish(finished(2, "a", missing, mandatory=False)))
        assert not sink.troubles


async def test_messages_wait_for_a_missing_permission(
    rabbitmq: LocalRabbitmq, queues: Queues, topic: str
) -> None:
    """Only the first closes a connection: a denial is learned only by trying."""
    await queues.create(topic)
    control: Any = rabbitmq.control
    await asyncio.to_thread(control, "add_user", topic, "pw")
    rights = (rf"^(walferry\..*|{topic})$", f"^{topic}$", "^$")
    await asyncio.to_thread(control, "set_permissions", topic, *rights)
    sink = sink_to(f"amqp://{topic}:pw@127.0.0.1:{rabbitmq.port}", topic)

    async with sink:
        with pytest.raises(Exception, match=r"exchange 'amq\.default'"):
            await (await sink.publish(finished(1, topic)))
    sink.is_leader = True
    async with sink:
        held = await sink.publish(finished(1, topic))
        await (await sink.publish(batch(2)))
        (line,) = await eventually(lambda: sink.troubles)
        command = line.split("`")[1]
        await asyncio.to_thread(control, *shlex.split(command)[1:])
        async with asyncio.timeout(10):
            await held

    assert await numbers(queues, topic, 2) == [2, 1]


async def test_each_row_may_name_its_exchange(
    rabbitmq: LocalRabbitmq, queues: Queues, topic: str
) -> None:
    await queues.create(topic, "a.b")
    sink = sink_to(rabbitmq.url, "{tenant}", relay=topic)

    names = [(one.name, one.status) for one in await sink.check(())]
    sink.is_leader = True
    async with sink:
        held = await sink.publish(batch(1, route=f"{topic}-later/a.b"))
        await (await sink.publish(batch(2, 3, route=f"{topic}/a.b")))
        assert not held.done()  # type: ignore[attr-defined]

    assert names[:2] == [("rabbitmq.broker", "ok"), ("rabbitmq.rights", "ok")]
    assert await sink.make() == []
    with pytest.raises(Exception, match="each row names its own exchange"):
        await sink.make_queue(topic)
    assert await numbers(queues, topic, 2) == [2, 3]
