"""Stores rows with the service library on ``PYTHONPATH``; see ``capture.py``."""

import asyncio
import json
import sys

import psycopg
from aiokafka import ConsumerRecord, TopicPartition
lazy from celery import Celery

from cdc.settings import Settings
from cdc.sinks.rabbitmq.stream.message import publishing_id_of
from walferry import Inbox
from walferry.inbox.offsets import OffsetInbox
lazy from walferry.celery import tasks_in

try:
    from cdc.wiring import sink_of
except ImportError:  # releases before 0.3.0
    from cdc.app.wiring import sink_of

PARTITION = TopicPartition("orders", 0)
POSITIONS = ("0000-00000000016B3748-00000002", "0003-00ABCDEF016B3748-00010000")


def record(offset):
    event_id = b"00000000-0000-4000-8000-%012d" % offset
    headers = [("id", event_id), ("type", b"Placed")]
    return ConsumerRecord(
        *PARTITION, offset, 0, 0, b"7", b"\xff%d" % offset, None, 1, 2, headers
    )


async def stream_numbering():
    """Return the publishers and numbers by which a RabbitMQ stream deduplicates."""
    rabbitmq = {"url": "amqp://127.0.0.1", "stream": True}
    sink, names = sink_of(Settings(name="shop", sink="rabbitmq", rabbitmq=rabbitmq)), []

    async def declare(_connection, _number, name):
        names.append(name)

    sink.history, sink._declare, sink._connection = "history", declare, None
    numbers = [publishing_id_of(one) for one in POSITIONS]
    for one in numbers:
        await sink._publisher(one.part)
    return {name: one.number for name, one in zip(names, numbers, strict=True)}


def store(dsn):
    with psycopg.connect(dsn) as connection:
        connection.execute(Inbox.create_table())
        inbox, offsets = Inbox("billing", attempts=1), OffsetInbox("search")
        inbox.take(connection, record(1))
        inbox.expect_version(connection, "order-7", 1)
        inbox.failed(connection, record(2), ValueError("no such order"))
        inbox.take(connection, record(3))
        offsets.assign(connection, {PARTITION: 0})
        offsets.take(connection, record(5))
        with tasks_in(connection):
            app = Celery(amqp="walferry.celery:OutboxAMQP")
            app.send_task("shop.send_mail", ["café"], origin="shop")


if __name__ == "__main__":
    store(sys.argv[1])
    json.dump(asyncio.run(stream_numbering()), sys.stdout)
