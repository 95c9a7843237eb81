"""A position that 0.10.1 stored during a fallback resumes without a loss."""

import json
from pathlib import Path

import pytest
from aiokafka import AIOKafkaProducer

from cdc.sinks.kafka.client.cluster import KafkaClient
from cdc.sinks.kafka.client.topics import TopicDirectory
from tests.integration.sinks.kafka.events import values
from tests.integration.sinks.kafka.exactly_once.relay import (
    RELAY,
    Relay,
    event,
    prepared,
    publish,
)

pytestmark = pytest.mark.kafka
(RECORDING,) = Path(__file__).parents[4].glob("released/*/kafka_fallback.json")


async def restore(cause, settings, topic):
    """Write a recording to this cluster, under its own names and ids."""
    recorded = json.loads(RECORDING.read_bytes())[cause]
    offsets = json.loads(recorded["positions"][-1][1])
    async with KafkaClient(settings) as client:
        (ours,) = await TopicDirectory(client).existing([topic])
        changes = {
            offsets.get("topic_ids", {}).get(cause)
            or offsets["topics"][cause][0]: ours.topic_id,
            offsets["cluster_id"]: client.connections.cluster_id,
            f'"{cause}"': f'"{topic}"',
        }
    async with AIOKafkaProducer(
        bootstrap_servers=settings.bootstrap_servers
    ) as producer:
        # The first stands for the marker of a relay that could fence.
        for value in ("marker", *recorded["events"]):
            await producer.send_and_wait(topic, value.encode())
        for key, value in recorded["positions"]:
            restored = value
            for old, new in changes.items():
                restored = restored.replace(old, new)
            await producer.send_and_wait(
                settings.state_topic, restored.encode(), key.encode()
            )


@pytest.mark.parametrize(
    ("cause", "delivery"),
    [
        ("transactional_id", "exactly_once"),
        ("unreadable_topic", "exactly_once"),
        ("unreadable_topic", "at_least_once"),
        ("redpanda", "at_least_once"),
    ],
)
async def test_relay_continues_after_the_position(
    kafka, topics, topic, cause, delivery
):
    await topics.create(topic)
    settings = await prepared(kafka.bootstrap_servers, topic, delivery=delivery)
    await restore(cause, settings, topic)
    relay, pending = Relay(settings), [event(topic, 200), event(topic, 300)]
    async with relay.sink.positions as positions:
        await positions.read(RELAY)
    assert int(positions.position.end_lsn) == 101

    is_exact = await publish(relay, *pending)

    assert is_exact == (delivery == "exactly_once")
    assert not relay.sink.lost_topics
    if is_exact:
        await publish(Relay(settings), *pending)  # as after another crash
    found = values(await topics.read_to_end(topic))
    assert found == [b"marker", b"100", b"200", b"200", b"300"]
