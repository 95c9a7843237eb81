"""Consumer groups that share an inbox name leave each other's held events alone."""

import asyncio
import threading
from contextlib import ExitStack, asynccontextmanager, closing

import pytest
from aiokafka import AIOKafkaProducer
from psycopg_pool import ConnectionPool

from tests.integration.walferry.test_inbox_queues import redis_url  # noqa: F401
from tests.servers.kafka import Topics
from tests.services.kafka_consumers import EFFECTS, TABLES, apply, send, subscribed
from tests.services.patterns import returns
from tests.services.queues import Redis
from walferry import Inbox, hold
from walferry.__main__ import main
from walferry.inbox import RedisStream

pytestmark = pytest.mark.postgres
STORED = "SELECT count(*) FROM walferry_inbox_failed"
HOLDERS = """
SELECT sum(regexp_count(headers::text, 'held by')) FROM walferry_inbox_failed
"""
AGE = """
UPDATE walferry_inbox_failed SET failed_at = now() - %s::interval WHERE event_id = %s
"""


@pytest.fixture(
    params=[
        pytest.param("redis", marks=pytest.mark.redis),
        pytest.param("kafka", marks=[pytest.mark.kafka, pytest.mark.slow]),
    ]
)
def broker(request):
    if request.param == "redis":
        return request.getfixturevalue("redis_url")
    return request.getfixturevalue("kafka")


async def publish(broker, topic, name):
    if isinstance(broker, str):
        Redis(broker, topic).send(name)
    else:
        async with AIOKafkaProducer(bootstrap_servers=broker.bootstrap_servers) as own:
            await (await send(own, topic, name))


@pytest.fixture
async def group(database, broker, topic):
    """Sends one event, and returns a function that runs a group during a block."""
    await database.execute(TABLES)
    if not (is_redis := isinstance(broker, str)):
        async with Topics(broker.bootstrap_servers, "none to delete") as topics:
            await topics.create(topic)
    await publish(broker, topic, "a1")

    def run(inbox, name, handler, stop):
        with ExitStack() as stack:
            pool = stack.enter_context(ConnectionPool(database.dsn, open=False))
            if is_redis:
                client = stack.enter_context(Redis(broker, topic).client())
                source = RedisStream(client, topic, name)
            else:
                place = broker.bootstrap_servers, topic
                source = subscribed("confluent-kafka", *place, group_id=topic + name)
                stack.enter_context(closing(source))
            inbox.run(source, pool, {"*": handler}, stop=stop)

    @asynccontextmanager
    async def running(name, handler):
        inbox, stop = Inbox("shop"), threading.Event()
        task = asyncio.create_task(asyncio.to_thread(run, inbox, name, handler, stop))
        try:
            yield inbox
        finally:
            stop.set()
            await asyncio.wait_for(task, 60)

    return running


@pytest.mark.parametrize(
    "is_wanted", [True, pytest.param(False, marks=pytest.mark.slow)]
)
async def test_held_event_is_deleted_only_once_no_group_wants_it(
    database, group, is_wanted
):
    for count, name in enumerate("ab", 1):
        async with group(name, hold):
            await returns(database, HOLDERS, count)

    async with group("a", None):
        await returns(database, HOLDERS, 1)
    async with group("b", apply if is_wanted else None):
        await returns(database, STORED, 0)

    assert await database.value(EFFECTS) == ["a1"] * is_wanted


async def test_group_that_ignores_a_held_event_does_not_put_off_its_retry(
    database, group, broker, topic
):
    async with group("b", hold):
        await returns(database, HOLDERS, 1)
    await publish(broker, topic, "b1")
    async with group("a", hold):
        await returns(database, HOLDERS, 3)
    await database.execute(AGE, "-1 hour", "b1")

    async with group("a", None):
        await returns(database, HOLDERS, 2)
        # Retries go by age, so a1 has had its turn once b1 is gone.
        await database.execute(AGE, "2 hours", "a1")
        await database.execute(AGE, "1 hour", "b1")
        await returns(database, STORED, 1)

    is_due = "SELECT failed_at < now() - interval '1 hour' FROM walferry_inbox_failed"
    assert await database.value(is_due)


@pytest.mark.slow
@pytest.mark.parametrize("way", ["replay", "retry"])
async def test_group_that_has_ignored_a_held_event_can_get_it_again(
    database, group, broker, topic, way
):
    for count, name in enumerate("ab", 1):
        async with group(name, hold):
            await returns(database, HOLDERS, count)
    async with group("a", None):
        await returns(database, HOLDERS, 1)

    if way == "replay":
        await publish(broker, topic, "a1")
    else:
        command = ["inbox", "retry", "shop", "a1", "--dsn", database.dsn]
        await asyncio.to_thread(main, command)
    async with group("a", apply):
        await returns(database, STORED, 0)

    assert await database.value(EFFECTS) == ["a1"]
