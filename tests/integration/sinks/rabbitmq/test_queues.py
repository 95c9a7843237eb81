"""Queues from ``cdc init`` lose nothing, and ``cdc check`` reports those that can."""

import asyncio
import shlex
from typing import Any
from urllib.parse import urlsplit

import aio_pika
import pytest
from pamqp import commands

from cdc.check_result import Status
from cdc.errors import RequirementMissing, SinkDenied
from tests.integration.sinks.rabbitmq.events import batch, numbers, sink_to
from tests.servers.rabbitmq import Queues
from tests.waiting import eventually
lazy from cdc.local import LocalRabbitmq

pytestmark = pytest.mark.rabbitmq


async def test_queue_is_created_once_and_gets_every_event(
    rabbitmq: LocalRabbitmq, queues: Queues, topic: str
) -> None:
    sink = sink_to(rabbitmq.url, topic)

    created, advice = await sink.make_queue(topic)
    assert created == f"queue {topic} created"
    assert "--competing-consumers" in advice
    assert await sink.make_queue(topic) == []

    async with sink:
        await (await sink.publish(batch(1, 2, route="any.thing")))
    assert await numbers(queues, topic, 2) == [1, 2]
    found = await sink.check_queue(topic)
    assert (found.status, found.remedy) == (Status.OK, "")


async def test_queue_with_a_single_active_consumer_is_recognized(
    rabbitmq: LocalRabbitmq, queues: Queues, topic: str
) -> None:
    sink = sink_to(rabbitmq.url, queues.exchange)

    assert await sink.make_single_consumer_queue(topic) == [f"queue {topic} created"]
    assert await sink.make_single_consumer_queue(topic) == []
    assert await sink.make_queue(topic) == []

    found = await sink.check_queue(topic)
    assert found.status is Status.OK
    assert "has a single active consumer" in found.detail


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ({"x-max-length": 5}, "drops its oldest events when it is full"),
        ({"x-max-length-bytes": 5, "x-overflow": "drop-head"}, "drops its oldest"),
        ({"x-message-ttl": 60_000}, "drops events after 60000 ms"),
        ({"x-expires": 60_000}, "when nobody has used it for 60000 ms"),
        ({"x-expires": 60_000, "x-single-active-consumer": True}, "for 60000 ms"),
        ({"x-queue-type": "quorum", "x-delivery-limit": 3}, "after 3 redeliveries"),
    ],
)
async def test_lossy_queue_is_reported(
    rabbitmq: LocalRabbitmq,
    queues: Queues,
    topic: str,
    arguments: dict[str, Any],
    said: str,
) -> None:
    await queues.create(topic, arguments=arguments)

    found = await sink_to(rabbitmq.url, topic).check_queue(topic)

    assert (found.status, said in found.detail) == (Status.WARNING, True), found
    assert found.remedy.startswith(f"cdc init --queue {topic}-safe")
    is_single = "x-single-active-consumer" in arguments
    assert ("--single-active-consumer" in found.remedy) == is_single


@pytest.mark.parametrize(
    ("further", "status"),
    [
        ({}, Status.FAILURE),
        ({"x-dead-letter-exchange": "d"}, Status.OK),
        (
            {"x-dead-letter-exchange": "d", "x-single-active-consumer": True},
            Status.FAILURE,
        ),
    ],
)
async def test_delivery_limit_that_no_consumer_survives_fails(
    rabbitmq, queues, topic, further, status
):
    arguments = {"x-queue-type": "quorum", "x-delivery-limit": 2} | further
    await queues.create(topic, arguments=arguments)

    assert (await sink_to(rabbitmq.url, topic).check_queue(topic)).status is status


LIMITED = {"x-max-length": 100, "x-overflow": "reject-publish"}


@pytest.mark.parametrize("kind", [{}, {"x-queue-type": "classic"}])
async def test_classic_queue_that_rejects_fails(rabbitmq, queues, topic, kind):
    await queues.create(topic, arguments=LIMITED | kind)

    found = await sink_to(rabbitmq.url, topic).check_queue(topic)

    assert found.status is Status.FAILURE
    assert found.remedy.startswith(f"cdc init --queue {topic}-safe")


@pytest.mark.slow
async def test_queue_of_the_default_type_is_not_taken_for_a_classic_one(
    rabbitmq, rabbitmq_version, topic
):
    if not rabbitmq_version:
        pytest.skip("RabbitMQ 3.10 has no default queue type")
    for command in [
        ("add_vhost", topic, "--default-queue-type", "quorum"),
        ("set_permissions", "-p", topic, urlsplit(rabbitmq.url).username, *[".*"] * 3),
    ]:
        await asyncio.to_thread(rabbitmq.control, *command)
    url = urlsplit(rabbitmq.url)._replace(path=topic).geturl()
    async with Queues(url, topic) as queues:
        await queues.create_exchange()
        await queues.create(topic, arguments=LIMITED | {"x-delivery-limit": -1})

    assert (await sink_to(url, topic).check_queue(topic)).status is Status.OK


@pytest.mark.slow
async def test_full_quorum_queue_keeps_the_order(rabbitmq, queues, topic):
    await queues.create(topic, arguments=LIMITED | {"x-queue-type": "quorum"})
    sink = sink_to(rabbitmq.url, topic)
    assert (await sink.check_queue(topic)).status is not Status.FAILURE

    async def publish():
        batches = (batch(*range(start, start + 100)) for start in range(0, 2000, 100))
        await asyncio.gather(*[await sink.publish(one) for one in batches])

    async def consume():
        async with await aio_pika.connect(rabbitmq.url) as connection:
            channel = await connection.channel()
            await channel.set_qos(50)
            async with (await channel.get_queue(topic)).iterator() as messages:
                async for message in messages:
                    await message.ack()
                    found.append(int(message.body))
                    if len(found) == 2000:
                        break

    found = []
    async with asyncio.timeout(90), sink:
        await asyncio.gather(publish(), consume(), eventually(lambda: sink.troubles))

    assert found == list(range(2000))


async def test_transient_queue_is_reported(
    rabbitmq: LocalRabbitmq, queues: Queues, topic: str
) -> None:
    await queues.ask(commands.Queue.Declare(queue=topic, auto_delete=True))

    found = await sink_to(rabbitmq.url, topic).check_queue(topic)

    assert "a restart of the broker removes it; it is removed with" in found.detail


async def test_missing_queue_error_gives_the_create_command(
    rabbitmq: LocalRabbitmq, topic: str
) -> None:
    found = await sink_to(rabbitmq.url, topic).check_queue(topic)

    remedy = f"cdc init --queue {topic}"
    assert (found.status, found.remedy) == (Status.FAILURE, remedy)


async def test_queue_is_not_created_for_a_direct_exchange(
    rabbitmq: LocalRabbitmq, topic: str
) -> None:
    sink = sink_to(rabbitmq.url, topic)
    async with Queues(rabbitmq.url, topic) as queues:
        await queues.create_exchange("direct")

    with pytest.raises(RequirementMissing, match="is of type direct"):
        await sink.make_queue(topic)


async def test_denied_queue_creation_gives_the_grant_command(
    rabbitmq: LocalRabbitmq, queues: Queues, topic: str
) -> None:
    await queues.create(topic)
    control: Any = rabbitmq.control
    await asyncio.to_thread(control, "add_user", topic, "pw")
    await asyncio.to_thread(control, "set_permissions", topic, "^$", "^$", "^$")
    sink = sink_to(f"amqp://{topic}:pw@127.0.0.1:{rabbitmq.port}", topic)

    found = await sink.check_queue(topic)
    with pytest.raises(SinkDenied) as refused:
        await sink.make_queue("q-1")
    assert found.status is Status.WARNING
    for command in (found.remedy, refused.value.hint):
        await asyncio.to_thread(control, *shlex.split(command)[1:])

    assert "queue q-1 created" in await sink.make_queue("q-1")
    assert (await sink.check_queue("q-1")).status is Status.OK
