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
from walferry.inbox import RedisStream

pytestmark = pytest.mark.postgres
STORED = "SELECT count(*) FROM walferry_inbox_failed"
HOLDERS = """
SELECT sum(regexp_count(headers::text, 'held by')) FROM walferry_inbox_failed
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


@pytest.fixture
async def group(database, broker, topic):
    """Sends one event, and returns a function that runs a group during a block."""
    await database.execute(TABLES)
    if is_redis := isinstance(broker, str):
        Redis(broker, topic).send("a1")
    else:
        async with Topics(broker.bootstrap_servers, "none to delete") as topics:
            await topics.create(topic)
        async with AIOKafkaProducer(bootstrap_servers=broker.bootstrap_servers) as own:
            await (await send(own, topic, "a1"))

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
