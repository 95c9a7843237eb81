"""An accepted loss stays accepted, whichever relay leads afterwards."""

import json
import signal

import pytest
from pamqp import commands
from redis.asyncio import Redis

from tests.relays.harness import Relay
from tests.relays.process import one_leads
from tests.servers.redis import redis_server
from tests.waiting import eventually

pytestmark = pytest.mark.postgres


@pytest.fixture
async def shop(source_of):
    source = await source_of("18")
    return Relay(source=source, overrides={"CDC_STATUS_INTERVAL_S": "0.2"})


async def publishes(shop, relay, about="order"):
    """Wait until the relay has published one more event, and stored its position."""
    await relay.streaming(60)
    await shop.source.insert_event(about)
    end = await shop.source.value("SELECT pg_current_wal_lsn()")
    query = (
        "SELECT confirmed_flush_lsn >= %s FROM pg_replication_slots"
        " WHERE slot_name = %s"
    )
    await eventually(lambda: shop.source.value(query, end, shop.source.slot), 60)


async def has_loss(shop):
    plan = await shop.succeeds("recover", "--accept-losses", "--dry-run", "--json")
    return json.loads(plan)["steps"] == ["accept_losses"]


async def leader_and_standby(first, second):
    leader = await one_leads(first, second, deadline_s=60)
    return leader, first if leader is second else second


async def depose(shop, leader, successor):
    """Make a leader the standby, without a restart of its process."""
    leader.signal(signal.SIGSTOP)
    try:
        await shop.source.execute(
            "SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots"
            " WHERE slot_name = %s",
            shop.source.slot,
        )
        await successor.streaming(60)
    finally:
        leader.signal(signal.SIGCONT)
    await leader.standing_by(60)


async def stays_accepted(shop, lose, *, resumes):
    """Have a leader notice a loss, accept it, and let ``resumes`` lead again."""
    async with shop.process() as first:
        await publishes(shop, first, "retired")
        await publishes(shop, first)
        if resumes == "the same relay":
            await lose()
            await eventually(lambda: has_loss(shop), 90)
            await shop.succeeds("recover", "--accept-losses", "--yes")
            await publishes(shop, first)
            assert not await has_loss(shop)
            assert (await first.status())["problems"] == []
            return
        async with shop.process() as second:
            await second.standing_by(60)
            await depose(shop, first, second)
            await publishes(shop, second)
            await lose()
            await eventually(lambda: has_loss(shop), 90)
            # A loss can end the leader's session, and then either relay may lead.
            await depose(shop, *await leader_and_standby(first, second))
            await shop.succeeds("recover", "--accept-losses", "--yes")
            leader, other = await leader_and_standby(first, second)
            await publishes(shop, leader)
            await depose(shop, leader, other)
            await publishes(shop, other)
            assert not await has_loss(shop)
            assert (await other.status())["problems"] == []


def either(*marks):
    return pytest.mark.parametrize(
        "resumes",
        [
            pytest.param("the same relay", marks=marks),
            pytest.param("each of two", marks=pytest.mark.slow),
        ],
    )


@pytest.mark.kafka
@either(pytest.mark.slow)
async def test_deleted_kafka_topic(shop, kafka, topic, topics, resumes):
    shop.overrides |= {
        "CDC_NAME": topic,
        "CDC_KAFKA__BOOTSTRAP_SERVERS": kafka.bootstrap_servers,
        "CDC_KAFKA__STATE_TOPIC": f"{topic}-positions",
        "CDC_OUTBOX__TOPIC": topic + ".{aggregatetype}",
    }
    await topics.create(f"{topic}.order")
    await topics.create(f"{topic}.retired")
    await shop.succeeds("init", "--yes")

    await stays_accepted(
        shop, lambda: topics.delete(f"{topic}.retired"), resumes=resumes
    )


@pytest.mark.redis
@either()
async def test_deleted_redis_stream(shop, resumes):
    with redis_server("redis", None) as server:
        shop.overrides |= {"CDC_SINK": "redis", "CDC_REDIS__URL": server.url}
        await shop.succeeds("init", "--yes")
        async with Redis.from_url(server.url) as client:
            await stays_accepted(
                shop, lambda: client.delete("outbox.event.retired"), resumes=resumes
            )


@pytest.mark.rabbitmq
@either(pytest.mark.slow)
async def test_deleted_rabbitmq_queue(shop, rabbitmq, queues, topic, resumes):
    shop.overrides |= {
        "CDC_SINK": "rabbitmq",
        "CDC_RABBITMQ__URL": rabbitmq.url,
        "CDC_RABBITMQ__EXCHANGE": topic,
    }
    await shop.succeeds("init", "--yes")
    await queues.create(topic)

    async def lose():
        await queues.ask(commands.Queue.Delete(queue=topic))
        await shop.source.insert_event()
        await eventually(lambda: has_loss(shop), 90)
        await queues.create(topic)

    await stays_accepted(shop, lose, resumes=resumes)


@pytest.mark.rabbitmq
@either(pytest.mark.slow)
async def test_recreated_rabbitmq_stream(shop, rabbitmq, queues, topic, resumes):
    shop.overrides |= {
        "CDC_SINK": "rabbitmq",
        "CDC_RABBITMQ__URL": rabbitmq.stream_url,
        "CDC_RABBITMQ__EXCHANGE": topic,
        "CDC_RABBITMQ__STREAM": "true",
    }
    await shop.succeeds("init", "--yes")

    async def lose():
        await queues.ask(commands.Queue.Delete(queue=topic))
        await queues.ask(
            commands.Queue.Declare(
                queue=topic, durable=True, arguments={"x-queue-type": "stream"}
            )
        )

    await stays_accepted(shop, lose, resumes=resumes)
