"""Sends events to a queue of each broker, laid out as the relay's sinks do."""

import asyncio
import json
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import Final
from uuid import uuid4

import aio_pika
import nats
import pika
from aiokafka import AIOKafkaProducer
from aiokafka.admin import AIOKafkaAdminClient, NewTopic
from confluent_kafka import Producer
from redis import Redis

from bench.broker import PARTITIONS
from cdc.demo.queues import create_queue
lazy from cdc.local import LocalNats, LocalRabbitmq, LocalRedis, LocalSqs

Send = Callable[[str, int], object]
"""Sends an order's event to a queue at once."""

TOPIC: Final = "consumer"
_NOTE_BYTES: Final = 400
_SQS_BATCH: Final = 10
_UNCONFIRMED: Final = 500


def _event(order: int, note_bytes: int = _NOTE_BYTES) -> tuple[str, dict[str, str]]:
    value = {"id": order, "total": 12, "sent": time.time(), "note": "x" * note_bytes}
    return json.dumps(value), {"id": str(uuid4()), "type": "Placed"}


async def fill_kafka(
    address: str, orders: range, topic: str = TOPIC, note_bytes: int = _NOTE_BYTES
) -> None:
    """Append to a topic, which every consumer reads from its beginning."""
    async with AIOKafkaProducer(bootstrap_servers=address, linger_ms=20) as producer:
        for order in orders:
            value, headers = _event(order, note_bytes)
            pairs = [(name, text.encode()) for name, text in headers.items()]
            await producer.send(topic, value.encode(), b"%d" % order, headers=pairs)


def fill_new_topic(address: str, events: int, note_bytes: int = _NOTE_BYTES) -> str:
    """Return the name of a new topic."""
    topic = uuid4().hex

    async def create_and_fill() -> None:
        admin = AIOKafkaAdminClient(bootstrap_servers=address)
        try:
            await admin.start()
            await admin.create_topics([NewTopic(topic, PARTITIONS, 1)])
        finally:
            await admin.close()
        await fill_kafka(address, range(events), topic, note_bytes)

    asyncio.run(create_and_fill())
    return topic


@contextmanager
def kafka_sender(address: str) -> Iterator[Send]:
    def send(topic: str, order: int) -> None:
        value, headers = _event(order)
        producer.produce(topic, value, str(order), headers=list(headers.items()))

    producer = Producer({"bootstrap.servers": address, "linger.ms": 0})
    producer.list_topics(timeout=30)
    yield send
    producer.flush(30)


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


@contextmanager
def rabbitmq_sender(server: LocalRabbitmq) -> Iterator[Send]:
    def send(queue: str, order: int) -> None:
        value, headers = _event(order)
        properties = pika.BasicProperties(
            message_id=headers["id"],
            type=headers["type"],
            headers={**headers, "cdc.key": str(order)},
        )
        channel.basic_publish("", queue, value, properties)

    with pika.BlockingConnection(pika.URLParameters(server.url)) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        yield send


def fill_redis(server: LocalRedis, events: int, note_bytes: int = _NOTE_BYTES) -> str:
    """Return the name of a new stream."""
    stream = uuid4().hex
    with Redis.from_url(server.url) as client, client.pipeline() as pipeline:
        for order in range(events):
            pipeline.xadd(stream, _redis_entry(order, note_bytes))
        pipeline.execute()
    return stream


def _redis_entry(order: int, note_bytes: int = _NOTE_BYTES) -> dict[str, object]:
    value, headers = _event(order, note_bytes)
    return {"cdc.key": order, "cdc.payload": value, **headers}


@contextmanager
def redis_sender(server: LocalRedis) -> Iterator[Send]:
    with Redis.from_url(server.url) as client:
        yield lambda stream, order: client.xadd(stream, _redis_entry(order))


def fill_nats(server: LocalNats, events: int) -> str:
    """Return the subject of a new stream."""
    subject = uuid4().hex

    async def create_and_fill() -> None:
        async with await nats.connect(server.url) as client:
            stream = client.jetstream()
            await stream.add_stream(name=subject, subjects=[subject])
            for order in range(events):
                value, headers = _event(order)
                headers["cdc.key"] = str(order)
                await stream.publish_async(subject, value.encode(), headers=headers)
            await stream.publish_async_completed()

    asyncio.run(create_and_fill())
    return subject


def fill_sqs(server: LocalSqs, events: int) -> str:
    """Return the URL of a new FIFO queue."""
    with closing(server.client("sqs")) as sqs:
        url = create_queue(sqs, f"{uuid4().hex}.fifo")
        for first in range(0, events, _SQS_BATCH):
            orders = range(first, min(first + _SQS_BATCH, events))
            sqs.send_message_batch(QueueUrl=url, Entries=list(map(_sqs_entry, orders)))
    return url


@contextmanager
def sqs_sender(server: LocalSqs) -> Iterator[Send]:
    with closing(server.client("sqs")) as sqs:
        yield lambda url, order: sqs.send_message_batch(
            QueueUrl=url, Entries=[_sqs_entry(order)]
        )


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
