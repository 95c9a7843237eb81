"""The ids that a fill records are no evidence of lost commits, or of their absence."""

from contextlib import AsyncExitStack
from uuid import uuid4

import psycopg
import pytest
from aiokafka import AIOKafkaProducer

from tests.servers.redis import redis_server
from tests.services import kafka_consumers
from tests.services.kafka_consumers import EFFECTS, TABLES
from tests.services.lost_commits import (
    back_up,
    has_effects,
    restore,
    waits_for_operator,
)
from tests.services.queues import Redis, consuming
from tests.waiting import eventually
from walferry import Inbox, emit

pytestmark = pytest.mark.postgres

ON_KAFKA = pytest.param("kafka", marks=[pytest.mark.kafka, pytest.mark.slow])
BOOKMARKED = "SELECT coalesce(max(last_offset), 0) FROM walferry_inbox_offsets"


@pytest.fixture(params=[pytest.param("redis", marks=pytest.mark.redis), ON_KAFKA])
def broker(request):
    """The name of the broker, and the fixtures that only Kafka needs."""
    names = ("kafka", "topics") if request.param == "kafka" else ()
    return [request.getfixturevalue(name) for name in names]


@pytest.fixture
async def billing(broker, database, topic):
    """A running inbox, and a function that sends it an event."""
    await database.execute(TABLES)
    inbox = Inbox("billing")
    async with AsyncExitStack() as stack:
        if broker:
            kafka, topics = broker
            await topics.create(topic)
            servers = kafka.bootstrap_servers
            producer = AIOKafkaProducer(bootstrap_servers=servers)
            await stack.enter_async_context(producer)
            consumer = kafka_consumers.subscribed("aiokafka", servers, topic)
            running = kafka_consumers.running(inbox, consumer, database.dsn)
        else:
            queue = Redis(stack.enter_context(redis_server()).url, topic)
            running = consuming(inbox, queue, database.dsn, is_async=True)
        await stack.enter_async_context(running)

        async def send(name):
            if broker:
                await kafka_consumers.send(producer, topic, name)
            else:
                queue.send(name)

        yield inbox, send


def fill(database, event_id, schema):
    with psycopg.connect(database.dsn) as ours, psycopg.connect(database.dsn) as shop:
        emit(shop, "order", 1, "Placed", {}, event_id=event_id)
        shop.commit()
        Inbox("billing", schema=schema).fill(
            *(ours, shop, lambda *_: None),
            aggregate_type="order",
            types=["Placed"],
            keys=[1],
            is_caught_up=True,
        )


async def test_fill_on_the_new_server_does_not_hide_a_loss(billing, database):
    (inbox, send), lost = billing, str(uuid4())
    await send("a1")
    await has_effects(database, "a1")
    await back_up(database)
    await send(lost)
    await has_effects(database, "a1", lost)
    await database.execute(
        "ALTER TABLE backup.walferry_inbox ALTER taken_at SET DEFAULT now()"
    )
    fill(database, lost, "backup")

    await restore(database)
    await send("a2")

    await waits_for_operator(inbox)
    assert await database.value(EFFECTS) == ["a1"]


async def test_losing_only_a_fill_does_not_stop_the_consumer(billing, broker, database):
    _, send = billing
    await send("a1")
    await has_effects(database, "a1")
    if broker:
        await eventually(lambda: database.value(BOOKMARKED))
    await back_up(database)
    fill(database, uuid4(), "public")

    await restore(database)
    await send("a2")

    await has_effects(database, "a1", "a2")
