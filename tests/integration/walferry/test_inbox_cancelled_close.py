"""A run() that is cancelled while it closes leaves no client running.

That happens in a TaskGroup whose other run() has ended with the same error.
"""

import asyncio
import threading

import pytest
from aiokafka import AIOKafkaProducer

from tests.services.kafka_consumers import TABLES, apply, run_async, send, subscribed
from tests.services.queues import Nats
from tests.waiting import eventually
from walferry import Inbox

pytestmark = pytest.mark.postgres


async def tasks_left_by_cancelled_close(database, source):
    """Apply one event, stop, and cancel run() once it has begun to close."""
    await database.execute(TABLES)
    inbox, stop, before = Inbox("billing"), threading.Event(), asyncio.all_tasks()
    task = asyncio.create_task(run_async(inbox, source, database.dsn, apply, stop=stop))
    await eventually(lambda: inbox.status().applied, 90)

    stop.set()
    async with asyncio.timeout(90):
        while inbox.status().state != "stopped":  # noqa: ASYNC110 - to miss no step
            await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])

    assert task.cancelled()
    if ending := asyncio.all_tasks() - before:
        await asyncio.wait(ending, timeout=10)
    return asyncio.all_tasks() - before


@pytest.mark.kafka
async def test_aiokafka_is_stopped(database, kafka, topics, topic):
    await topics.create(topic, partitions=1)
    async with AIOKafkaProducer(bootstrap_servers=kafka.bootstrap_servers) as producer:
        await (await send(producer, topic, "a1"))
    consumer = subscribed("aiokafka", kafka.bootstrap_servers, topic)

    assert not await tasks_left_by_cancelled_close(database, consumer)


@pytest.mark.nats
async def test_nats_is_disconnected_and_unpinned(database, nats_server, topic):
    stream = Nats(nats_server.url, topic)
    stream.send("a1")

    async with stream.source(is_async=True) as source:
        assert not await tasks_left_by_cancelled_close(database, source)

    [consumer] = stream.api("CONSUMER.LIST")["consumers"]
    assert not any(one.get("pinned_client_id") for one in consumer["priority_groups"])
