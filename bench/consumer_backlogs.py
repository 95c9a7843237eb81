"""Fills a queue of each broker with events, laid out as the relay's sinks do."""

from __future__ import annotations

import asyncio
import json
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, Final
from uuid import uuid4

import aio_pika
from aiokafka import AIOKafkaProducer
from redis import Redis

from cdc.demo.queues import create_queue

if TYPE_CHECKING:
    from cdc.local import LocalRabbitmq, LocalRedis, LocalSqs

TOPIC: Final = "consumer"
_SQS_BATCH: Final = 10
_UNCONFIRMED: Final = 500


def _event(order: int) -> tuple[str, dict[str, str]]:
    value = json.dumps({"id": order, "total": 12, "note": "x" * 400})
    return value, {"id": str(uuid4()), "type": "Placed"}


async def fill_kafka(address: str, orders: range) -> None:
    """Append to ``TOPIC``, which every consumer reads from its beginning."""
    async with AIOKafkaProducer(bootstrap_servers=address, linger_ms=20) as producer:
        for order in orders:
            value, headers = _event(order)
            pairs = [(name, text.encode()) for name, text in headers.items()]
            await producer.send(TOPIC, value.encode(), b"%d" % order, headers=pairs)


def fill_rabbitmq(server: LocalRabbitmq, events: int) -> str:
    """Return the name of a new quorum queue with a single active consumer."""
    queue = uuid4().hex
    asyncio.run(_publish(server.url, queue, events))
    return queue


async def _publish(url: str, queue: str, events: int) -> None:
    async with await aio_pika.connect(url) as connection:
        channel = await connection.channel()
        arguments = {"x-queue-type": "quorum", "x-single-active-consumer": True}
        await channel.declare_queue(queue, durable=True, arguments=arguments)
        publish = partial(channel.default_exchange.publish, routing_key=queue)
        for first in range(0, events, _UNCONFIRMED):
            orders = range(first, min(first + _UNCONFIRMED, events))
            await asyncio.gather(*(publish(_amqp_message(one)) for one in orders))


def _amqp_message(order: int) -> aio_pika.Message:
    value, headers = _event(order)
    return aio_pika.Message(
        value.encode(),
        message_id=headers["id"],
        type=headers["type"],
        headers={**headers, "cdc.key": str(order)},
        delivery_mode=aio_pika.DeliveryMode.PERSISTENT,
    )


def fill_redis(server: LocalRedis, events: int) -> str:
    """Return the name of a new stream."""
    stream = uuid4().hex
    with Redis.from_url(server.url) as client, client.pipeline() as pipeline:
        for order in range(events):
            value, headers = _event(order)
            pipeline.xadd(stream, {"cdc.key": order, "cdc.payload": value, **headers})
        pipeline.execute()
    return stream


def fill_sqs(server: LocalSqs, events: int) -> str:
    """Return the URL of a new FIFO queue."""
    with closing(server.client("sqs")) as sqs:
        url = create_queue(sqs, f"{uuid4().hex}.fifo")
        for first in range(0, events, _SQS_BATCH):
            orders = range(first, min(first + _SQS_BATCH, events))
            sqs.send_message_batch(QueueUrl=url, Entries=list(map(_sqs_entry, orders)))
    return url


def _sqs_entry(order: int) -> dict[str, object]:
    value, headers = _event(order)
    attributes = headers | {"cdc.topic": TOPIC, "cdc.key": str(order)}
    return {
        "Id": str(order),
        "MessageBody": value,
        "MessageGroupId": str(order),
        "MessageDeduplicationId": headers["id"],
        "MessageAttributes": {
            name: {"DataType": "String", "StringValue": text}
            for name, text in attributes.items()
        },
    }
