"""Runs ``Inbox.run()`` in a test, with either Kafka client.

The handler inserts each event into ``effect``. It fails on the payload ``bug`` or
``invalid``, and while the table ``outage`` has a row.
"""

import asyncio
import threading
from contextlib import asynccontextmanager

from aiokafka import AIOKafkaConsumer
from confluent_kafka import Consumer
from psycopg_pool import AsyncConnectionPool, ConnectionPool

from walferry import PermanentError

CLIENTS = ("confluent-kafka", "aiokafka")
TABLES = "CREATE TABLE effect (n serial, key text, id text); CREATE TABLE outage ()"
EFFECTS = "SELECT coalesce(array_agg(id ORDER BY n), '{}') FROM effect"
SESSION_S = 6


def apply(connection, event):
    if event.value == b"bug":
        raise KeyError("total")
    if event.value == b"invalid":
        raise PermanentError("invalid")
    return connection.execute(
        "INSERT INTO effect (key, id) SELECT %s, %s"
        " WHERE 1 / (SELECT 1 - count(*) FROM outage) = 1",
        [event.key_text, event.id],
    )


async def send(producer, topic, name, value=b"{}", *, kind="Placed", partition=None):
    """Queue an event, whose key is its id without the trailing digits."""
    headers = [("id", name.encode()), ("type", kind.encode())]
    key = name.rstrip("0123456789").encode()
    return await producer.send(topic, value, key, partition, headers=headers)


def subscribed(client, servers, topic, **further):
    """Return a consumer, which is expelled from its group after six silent seconds."""
    settings = {
        "bootstrap_servers": servers,
        "group_id": topic,
        "enable_auto_commit": False,
        "auto_offset_reset": "earliest",
        "session_timeout_ms": SESSION_S * 1000,
        "max_poll_interval_ms": SESSION_S * 1000,
        "heartbeat_interval_ms": 300,
        **further,
    }
    if client == "aiokafka":
        return AIOKafkaConsumer(topic, **settings)
    settings.setdefault("enable_auto_offset_store", False)
    consumer = Consumer({name.replace("_", "."): v for name, v in settings.items()})
    consumer.subscribe([topic])
    return consumer


def _sizes(options):
    extra = options.get("concurrency", 0)
    return {"min_size": 1, "max_size": 1 + extra}


def run_sync(inbox, consumer, dsn, handler, **options):
    with ConnectionPool(dsn, open=True, **_sizes(options)) as pool:
        inbox.run(consumer, pool, {"Placed": handler, "*": None}, **options)


async def run_async(inbox, consumer, dsn, handler, **options):
    async with AsyncConnectionPool(dsn, open=False, **_sizes(options)) as pool:
        await inbox.run(consumer, pool, {"Placed": handler, "*": None}, **options)


@asynccontextmanager
async def running(inbox, consumer, dsn, handler=apply, **options):
    """Consume during the block; then cancel aiokafka, or stop confluent-kafka."""
    stop, arguments = threading.Event(), (inbox, consumer, dsn, handler)
    is_async = isinstance(consumer, AIOKafkaConsumer)
    task = asyncio.create_task(
        run_async(*arguments, **options)
        if is_async
        else asyncio.to_thread(run_sync, *arguments, stop=stop, **options)
    )
    try:
        yield task
    finally:
        (task.cancel if is_async else stop.set)()
        await asyncio.wait([task], timeout=60)
        if not task.cancelled():
            task.result()
