"""A topic that the relay creates is as durable as the cluster allows, and is logged."""

import pytest
from aiokafka.protocol import admin
from structlog.testing import capture_logs

from cdc.sinks.kafka.client.cluster import KafkaClient
from cdc.sinks.kafka.client.topic_creation import IN_SYNC
from cdc.sinks.kafka.client.topics import TopicDirectory
from cdc.sinks.kafka.sink import KafkaSink
from tests.integration.sinks.kafka.events import options
from tests.servers.kafka_gateway import CREATE_TOPICS, Gateway

pytestmark = pytest.mark.kafka

POLICY_VIOLATION = 44


class ThreeBrokers(Gateway):
    """Accepts three replicas for a single broker; may forbid a setting of a topic."""

    forbidden = ""

    async def respond(self, request):
        if request.api != CREATE_TOPICS:
            return await request.forward()
        kind = getattr(admin, f"CreateTopicsRequest_v{request.version}")
        ((name, _, _, _, configs),) = kind.decode(request.body).create_topic_requests
        code = POLICY_VIOLATION if self.forbidden in dict(configs) else 0
        if not code:
            await self.topics.create(name, configs=dict(configs))
        return kind.RESPONSE_TYPE.SCHEMA.encode([0, [(name, code, "")]])


async def create_all(address, topic, **changes):
    """Create an event topic and the relay's own; return their in-sync minimums."""
    own = {"state_topic": f"{topic}.positions", "parked_topic": f"{topic}.parked"}
    settings = options(address, create_topics=True, **own, **changes)
    sink, names = KafkaSink(settings), [topic, *own.values()]
    await sink.positions.make()
    await sink.parking.make()
    async with KafkaClient(settings) as client:
        directory = TopicDirectory(client)
        await directory.require(names)
        return [directory.known(name).min_in_sync for name in names]


@pytest.mark.parametrize(
    ("forbidden", "in_sync"), [("", 2), ("segment.bytes", 2), (IN_SYNC, 1)]
)
async def test_three_replicas_need_two_in_sync_unless_a_policy_forbids_it(
    kafka, topics, topic, forbidden, in_sync
):
    async with ThreeBrokers(kafka.bootstrap_servers) as cluster:
        cluster.topics, cluster.forbidden = topics, forbidden

        assert await create_all(cluster.address, topic) == [in_sync] * 3


@pytest.mark.usefixtures("topics")
async def test_single_broker_gets_writable_topics_and_each_is_logged_once(kafka, topic):
    with capture_logs() as log:
        for _ in range(2):
            assert await create_all(kafka.bootstrap_servers, topic) == [1] * 3

    created = [one["topic"] for one in log if one["event"] == "topic_created"]
    assert sorted(created) == [topic, f"{topic}.parked", f"{topic}.positions"]
