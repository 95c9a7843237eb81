"""Fencing works while the brokers of a cluster change roles or fail."""

import asyncio
lazy from collections.abc import Iterator

import pytest

from cdc.errors import SinkUncertain
from cdc.sinks.kafka.sink import KafkaSink
from tests.conftest import KAFKA_VERSION
from tests.integration.sinks.kafka.events import batch, options, values
from tests.integration.sinks.kafka.exactly_once.relay import (
    Relay,
    event,
)
from tests.servers.kafka import Topics
from tests.servers.kafka_cluster import KafkaCluster
from tests.waiting import eventually

pytestmark = [pytest.mark.kafka, pytest.mark.slow]

COORDINATOR = "__transaction_state"
"""The leader of this topic's only partition is the transaction coordinator."""


@pytest.fixture(scope="module")
def cluster() -> Iterator[KafkaCluster]:
    with KafkaCluster(KAFKA_VERSION) as running:
        yield running


async def test_transaction_coordinator_can_move_to_another_broker(
    cluster: KafkaCluster, topic: str
) -> None:
    """It does so in every rolling restart."""
    settings = options(cluster.bootstrap_servers, state_topic=f"{topic}.positions")
    await KafkaSink(settings).positions.make()
    async with Topics(cluster.bootstrap_servers, topic, replicas=3) as topics:
        first, second = [await topics.create(f"{topic}.{name}") for name in "ab"]
        async with Relay(settings).leading() as sink:
            await (await sink.publish(batch(event(first, 100))))
            (before,) = await topics.leaders(COORDINATOR)
            others = {1, 2, 3} - {before}
            await topics.prefer(COORDINATOR, [*others, before])

            async def moved() -> bool:
                return (await topics.leaders(COORDINATOR))[0] in others

            await eventually(moved, what="another broker is the coordinator")
            async with asyncio.timeout(30):
                await (await sink.publish(batch(event(second, 200))))


async def test_under_replicated_topic_delays_no_other_topic_or_start(
    cluster: KafkaCluster, topic: str
) -> None:
    """Kafka completes a transaction only when every partition has its marker."""
    settings = options(
        cluster.bootstrap_servers,
        state_topic=f"{topic}.positions",
        delivery_timeout_s=5.0,
    )
    await KafkaSink(settings).positions.make()
    async with Topics(cluster.bootstrap_servers, topic, replicas=3) as topics:
        short = await topics.create(
            f"{topic}.short", configs={"min.insync.replicas": "3"}
        )
        names = [await topics.create(f"{topic}.{name}") for name in "ab"]
        late = event(short, 200)
        async with Relay(settings).leading() as sink:
            await (await sink.publish(batch(event(short, 100))))
            # This fence waits until Kafka has recorded the first as complete. Until
            # then, a new coordinator would repeat its marker, which could not succeed.
            await (await sink.publish(batch(event(names[0], 101))))
            cluster.brokers[3].kill()
            with pytest.raises(SinkUncertain):
                await (await sink.publish(batch(late)))

        for name in names:
            async with Relay(settings).leading() as sink:
                held = await sink.publish(batch(late))
                async with asyncio.timeout(10):
                    await (await sink.publish(batch(event(name, 300))))
                (trouble,) = sink.troubles
                assert "too few in-sync replicas" in trouble
                if name == names[-1]:
                    await asyncio.to_thread(cluster.brokers[3].start)
                    async with asyncio.timeout(60):
                        await held
        assert values(await topics.read_to_end(short)) == [b"100", b"200"]
