"""A producer quota only slows delivery down: no timeout, no page and no command."""

import asyncio

import pytest

from cdc.sinks.kafka.client.quota import WINDOW_S
from tests.ordinary.database import wait
from tests.servers.kafka_quota import set_producer_quota

pytestmark = [
    pytest.mark.postgres,
    pytest.mark.kafka,
    pytest.mark.slow,
    pytest.mark.timeout(600),
]

BYTES_PER_S = 100_000
# Forty seconds of the quota. The bulk is in the event type, which consumers ignore.
BATCH_JOB = """
WITH events AS (
    INSERT INTO outbox (aggregatetype, aggregateid, type, payload)
    SELECT '{topic}', 100 + mod(n, 10), repeat('x', 250),
           jsonb_build_object('order', 100 + mod(n, 10), 'version', n)
      FROM generate_series(1, 8000) AS n RETURNING id)
INSERT INTO ledger SELECT id FROM events
"""


@pytest.fixture
async def shop(open_shop, consumer, kafka, topic):
    quota = kafka.bootstrap_servers, f"walferry-{topic}", BYTES_PER_S
    await asyncio.to_thread(set_producer_quota, *quota)
    return await open_shop(
        consumer,
        speedup=2,
        CDC_NAME=topic,
        CDC_ON_SLOT_LOSS="resnapshot",
        CDC_KAFKA__DELIVERY_TIMEOUT_S="10",
    )


def logged(relays):
    return {line.get("event") for relay in relays for line in relay.log}


async def falls_below_the_quota(shop):
    """A broker can throttle again until the backlog has left its moving average."""
    await shop.delivers()
    (end,) = await shop.database.sql(f"SELECT (now() + interval '{WINDOW_S} s')::text")
    await shop.database.until(f"SELECT now() > '{end}'")


async def test_batch_job_and_deployment_under_a_quota(shop, topic):
    leader = await shop.leader()

    async with shop.routine():
        await shop.database.sql(BATCH_JOB.format(topic=topic), user="app")
        await leader.logged(60, event="broker_throttles")
        assert (await leader.get("/readyz"))[0] == 200
        assert await leader.stop() == 0
        await shop.start_relay(leader.port)
        await falls_below_the_quota(shop)

    assert not logged([leader, *shop.relays.values()]) & {"retrying", "broker_silent"}


async def test_recovery_under_a_quota(shop, topic):
    async with shop.routine():
        for relay in shop.relays.values():
            assert await relay.stop() == 0
        await shop.database.until("SELECT NOT active FROM pg_replication_slots")
        await shop.database.sql(
            "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots",
            BATCH_JOB.format(topic=topic),
        )
        await shop.start_relays()

        async def is_throttled():
            return "broker_throttles" in logged(shop.relays.values())

        await wait(is_throttled, "the recovery reaches the quota")
        await falls_below_the_quota(shop)

    assert not logged(shop.relays.values()) & {"retrying", "broker_silent"}
