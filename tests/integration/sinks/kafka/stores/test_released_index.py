"""A position topic that a release has indexed is read whole, and through that index."""

import json
from pathlib import Path

import pytest
from aiokafka import AIOKafkaProducer

from cdc.sinks import StoredPosition
from cdc.sinks.kafka.client.cluster import KafkaClient
from cdc.sinks.kafka.stores.indexed_log import read_latest
from tests.integration.sinks.kafka.events import options, positions_in

pytestmark = pytest.mark.kafka
RECORDINGS = sorted(Path(__file__).parents[4].glob("released/*/position_index.json"))


@pytest.mark.parametrize("path", RECORDINGS, ids=lambda path: path.parent.name)
async def test_index_leads_to_the_latest_position_of_each_relay(
    kafka, topics, topic, path
):
    recording, settings = (
        json.loads(path.read_bytes()),
        options(kafka.bootstrap_servers),
    )
    *_, index = (json.loads(value) for key, value, _ in recording if key == "#index")
    await topics.create(topic)
    async with (
        AIOKafkaProducer(bootstrap_servers=kafka.bootstrap_servers) as producer,
        KafkaClient(settings) as client,
    ):
        # Kafka gives each topic its own id, and an index is valid only for that one.
        ids = index["topic_id"], (await read_latest(client, topic, bool)).index.topic_id
        for key, value, times in recording:
            for _ in range(times):
                restored = value and value.replace(*ids).encode()
                await producer.send(topic, restored, key.encode())
        await producer.flush()

        contents = await read_latest(client, topic, bool)
    async with positions_in(settings, topic) as store:
        listed = await store.list_positions()

    assert contents.unindexed == sum(times for *_, times in recording) - index["end"]
    assert sorted(listed) == [
        StoredPosition("café", 3, b'{"term": 3}'),
        StoredPosition("shop", 5, b'{"term": 5}'),
    ]
