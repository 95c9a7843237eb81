"""An operator's pause stops every run() of a name, and loses or reorders nothing."""

import asyncio
import threading
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import timedelta

import psycopg
import pytest
from aiokafka import AIOKafkaProducer
from prometheus_client import CollectorRegistry

from tests.integration.walferry.test_inbox_disconnects import insert, open_pool
from tests.integration.walferry.test_inbox_queues import (  # noqa: F401 - fixtures
    every_broker,
    is_async,
    queue,
    redis_url,
    shop,
    sqs,
    waiting_at,
)
from tests.services import kafka_consumers as kafka
from tests.services.patterns import returns
from tests.services.queues import Redis
from tests.waiting import eventually
from walferry import Inbox, Message
from walferry.__main__ import main
from walferry.prometheus import register
from walferry.transactions import ask, complete
from walferry.transactions import is_async as is_awaited

# ruff: noqa: F811 - the imported fixtures
pytestmark = pytest.mark.postgres
DEADLINE = "walferry_inbox_paused_until_timestamp_seconds"


async def operate(dsn, *words):
    assert await asyncio.to_thread(main, ["inbox", *words, "--dsn", dsn]) == 0


def reaches(inbox, state):
    return eventually(lambda: inbox.status().state == state, 60, what=state)


@every_broker
@pytest.mark.parametrize(
    "is_async",
    [False, pytest.param(True, marks=pytest.mark.slow)],
    ids=["sync", "async"],
)
async def test_paused_instance_leaves_its_unfinished_messages_in_order(shop, queue):
    names, dsn = [f"a{n}" for n in range(15)], shop.database.dsn
    queue.send(*names[:10])
    is_fixed = threading.Event()

    def handler(connection, event):
        return (kafka.apply if is_fixed.is_set() else waiting_at("a3"))(
            connection, event
        )

    async with shop.running(queue, handler, retry_delay_s=0.1):
        await shop.effects(3)
        await operate(dsn, "pause", "billing", "--for", "1h")
        await reaches(shop.inbox, "paused")
        is_fixed.set()
        await asyncio.to_thread(queue.send, *names[10:])
        await eventually(lambda: queue.left() == 12)
        assert await shop.database.value(kafka.EFFECTS) == names[:3]

        await operate(dsn, "resume", "billing")
        assert await shop.effects(15) == names


@pytest.mark.slow
@pytest.mark.kafka
@pytest.mark.parametrize("client", kafka.CLIENTS)
async def test_kafka_member_that_starts_paused_resumes_at_the_deadline(
    shop, local_kafka, topics, topic, client
):
    servers, database = local_kafka.bootstrap_servers, shop.database
    names = [f"a{n}" for n in range(20)]
    await topics.create(topic)
    async with AIOKafkaProducer(bootstrap_servers=servers) as producer:
        for name in names:
            await kafka.send(producer, topic, name)
    await database.execute("INSERT INTO walferry_inbox VALUES ('billing', 'earlier')")
    await operate(database.dsn, "pause", "billing", "--for", "1h")
    consumer = kafka.subscribed(client, servers, topic)

    async with kafka.running(shop.inbox, consumer, database.dsn):
        await eventually(consumer.assignment, 60)
        await reaches(shop.inbox, "paused")
        await operate(database.dsn, "pause", "billing", "--for", "2s")
        assert await shop.effects(20) == names
    if client == "confluent-kafka":
        consumer.close()

    assert await database.value(
        "SELECT min(taken_at) FILTER (WHERE event_id LIKE 'a%%')"
        " >= min(taken_at) FILTER (WHERE event_id LIKE 'walferry%%')"
        " FROM walferry_inbox"
    )


@asynccontextmanager
async def consuming(inbox, stream, driver, dsn):
    stop = threading.Event()

    def handler(connection, event):
        return complete(connection, ask(connection, insert(event)))

    async def consume():
        async with AsyncExitStack() as stack:
            database = await open_pool(stack, driver, dsn)
            awaits = is_awaited(database)
            source = await stack.enter_async_context(stream.source(is_async=awaits))
            running = inbox.run(source, database, handler, stop=stop)
            if awaits:
                await running

    thread = asyncio.create_task(asyncio.to_thread(asyncio.run, consume()))
    try:
        yield
    finally:
        stop.set()
        await asyncio.wait_for(thread, 60)


@pytest.mark.redis
@pytest.mark.parametrize(
    "driver",
    [
        "asyncpg",
        *(
            pytest.param(one, marks=pytest.mark.slow)
            for one in ("async SQLAlchemy asyncpg", "SQLAlchemy psycopg2", "Django")
        ),
    ],
)
async def test_each_driver_finds_the_pause_and_its_end(
    database, redis_url, topic, driver
):
    await database.execute("CREATE TABLE effect (id text)")
    await database.execute("INSERT INTO walferry_inbox VALUES ('billing', 'earlier')")
    await operate(database.dsn, "pause", "billing", "--for", "1h")
    stream, inbox = Redis(redis_url, topic), Inbox("billing")
    stream.send("a1")

    async with consuming(inbox, stream, driver, database.dsn):
        await reaches(inbox, "paused")
        assert inbox.status().applied == 0
        await operate(database.dsn, "resume", "billing")
        await eventually(lambda: database.value("SELECT count(*) FROM effect"))


@pytest.mark.redis
async def test_deadline_is_exported_only_while_it_can_be_looked_up(
    shop, redis_url, topic
):
    """The alert rules then remember it, and prefer another instance's."""
    database, stream = shop.database, Redis(redis_url, topic)
    register(shop.inbox, registry := CollectorRegistry())
    stream.send("a1")

    def deadline():
        return registry.get_sample_value(DEADLINE, {"consumer": "billing"})

    assert deadline() is None
    async with shop.running(stream):
        await shop.effects(1)
        assert deadline() == 0
        await operate(database.dsn, "pause", "billing", "--for", "1h")
        stored = "SELECT date_part('epoch', max(taken_at)) FROM walferry_inbox"
        assert await eventually(deadline) == pytest.approx(
            await database.value(stored), abs=30
        )
    assert deadline() is None


@pytest.mark.slow
@pytest.mark.redis
async def test_pause_lasts_through_a_database_outage(
    private_postgres, redis_url, topic
):
    server, stream = private_postgres(), Redis(redis_url, topic)
    dsn, inbox = server.dsn(), Inbox("billing")
    register(inbox, registry := CollectorRegistry())
    async with await psycopg.AsyncConnection.connect(dsn) as connection:
        await connection.execute(Inbox.create_table())
        await connection.execute("CREATE TABLE effect (id text)")
    stream.send("a1")

    def deadline():
        return registry.get_sample_value(DEADLINE, {"consumer": "billing"})

    async with consuming(inbox, stream, "asyncpg", dsn):
        await eventually(lambda: inbox.status().applied, 60)
        await operate(dsn, "pause", "billing", "--for", "1h")
        await reaches(inbox, "paused")
        stream.send("a2")
        await asyncio.to_thread(server.stop, "immediate")
        await eventually(lambda: deadline() is None, 60)
        assert inbox.status().state == "paused"
        await asyncio.to_thread(server.start)
        await eventually(deadline, 60)
        assert (inbox.status().state, inbox.status().applied) == ("paused", 1)

        await operate(dsn, "resume", "billing")
        await eventually(lambda: inbox.status().applied == 2, 60)


@pytest.mark.redis
async def test_nothing_is_pruned_during_a_pause(shop, redis_url, topic):
    database = shop.database
    await database.execute(
        "INSERT INTO walferry_inbox VALUES ('billing', 'old', now() - interval '9 d')"
    )
    await operate(database.dsn, "pause", "billing", "--for", "1h")
    old = "SELECT count(*) FROM walferry_inbox WHERE event_id = 'old'"

    async with shop.running(Redis(redis_url, topic), keep=timedelta(days=1)):
        await eventually(lambda: shop.inbox.status().parked == 0)
        # Pruning would come before the next scan, which finds this.
        with psycopg.connect(database.dsn) as db:
            message = Message(headers=(("id", b"a1"),))
            Inbox("billing", attempts=1).failed(db, message, "a bug")
        await eventually(lambda: shop.inbox.status().parked)
        assert await database.value(old) == 1

        await operate(database.dsn, "resume", "billing")
        await returns(database, old, 0)
