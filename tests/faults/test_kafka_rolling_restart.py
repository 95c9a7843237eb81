"""Three Kafka brokers that restart one after another."""

import asyncio

import pytest

from cdc.sinks.kafka.client.cluster import KafkaClient
from cdc.sinks.kafka.client.topic_creation import create_topics
from cdc.sinks.kafka.replica_check import check_replicas
from cdc.sinks.kafka.sink import KafkaSink
from tests.conftest import KAFKA_VERSION
from tests.faults.once import scene_on
from tests.integration.sinks.kafka.events import batch, event, options
from tests.servers.kafka import run_as_printed
from tests.servers.kafka_cluster import KafkaCluster
from tests.waiting import eventually

pytestmark = [pytest.mark.faults, pytest.mark.kafka, pytest.mark.slow]


@pytest.fixture(scope="module")
def cluster():
    with KafkaCluster(KAFKA_VERSION) as running:
        yield running


@pytest.mark.postgres
@pytest.mark.timeout(600)
async def test_rolling_restart_delivers_each_event_once(cluster, source_of, topic):
    source, kafka = await source_of(), cluster.bootstrap_servers
    async with (
        scene_on(source, cluster.network, kafka, topic, replicas=3) as scene,
        KafkaClient(options(kafka)) as client,
    ):

        async def is_in_sync():
            await client.track([topic])
            partitions = client.connections.partitions(topic).values()
            return partitions and all(len(one.isr) == 3 for one in partitions)

        relay = await scene.start()
        await relay.streaming(120)
        for broker in cluster.brokers.values():
            await asyncio.to_thread(broker.stop)
            await asyncio.to_thread(broker.start)
            await eventually(is_in_sync, 120, what="all replicas are in sync")
        await relay.streaming(120)
        await relay.kill()
        await scene.ends_well()


async def test_broker_that_is_down_does_not_lower_replication(cluster, topic):
    names = [topic, f"{topic}.positions"]
    settings = options(
        cluster.bootstrap_servers, create_topics=True, state_topic=names[1]
    )
    sink = KafkaSink(settings)
    await asyncio.to_thread(cluster.brokers[3].stop)
    try:
        await sink.positions.make()
        async with sink:
            await (await sink.publish(batch(event(topic))))
        async with KafkaClient(settings) as client:
            await client.track(names)
            created = [client.connections.partitions(name)[0] for name in names]
    finally:
        await asyncio.to_thread(cluster.brokers[3].start)

    assert [len(one.replicas) for one in created] == [3, 3]


async def test_printed_command_adds_the_missing_replicas(cluster, topic):
    async with KafkaClient(options(cluster.bootstrap_servers)) as client:
        await create_topics(client, [topic], partitions=2, replicas=1)
        await client.await_topic(topic)

        async def has_all_brokers():
            return len(await client.known_brokers()) == 3

        await eventually(has_all_brokers, what="all brokers are up")
        (warning,) = await check_replicas(client, [topic])
        await asyncio.to_thread(run_as_printed, cluster.brokers[1], warning.remedy)

        async def is_replicated():
            return not await check_replicas(client, [topic])

        await eventually(is_replicated, what="the warning is gone")
