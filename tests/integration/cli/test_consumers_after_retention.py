"""``cdc consumers`` tells deleted transaction markers from deleted events."""

import pytest

from cdc.errors import ExitCode
from cdc.sinks.kafka.client.cluster import KafkaClient
from cdc.sinks.kafka.stores.marker_ranges import read_markers
from tests.integration.cli.test_consumers import commit, consumers, produce, unread
from tests.integration.sinks.kafka.events import batch
from tests.integration.sinks.kafka.exactly_once.relay import (
    RELAY,
    Relay,
    event,
    prepared,
)
from tests.waiting import eventually

pytestmark = pytest.mark.kafka


class Stage:
    """A relay's sink on a topic with one partition."""

    def __init__(self, settings, topic):
        self.settings, self.topic, self.relay = settings, topic, Relay(settings)
        self.variables = {
            "CDC_NAME": RELAY,
            "CDC_KAFKA__BOOTSTRAP_SERVERS": settings.bootstrap_servers,
            "CDC_KAFKA__STATE_TOPIC": settings.state_topic,
            "CDC_OUTBOX__TOPIC": topic,
        }

    async def ranges(self):
        async with KafkaClient(self.settings) as client:
            stored = await read_markers(client, RELAY)
        return [one for ranges in stored.ranges.values() for one in ranges]

    async def has_recorded(self, offset):
        async def is_recorded():
            return any(offset in one for one in await self.ranges())

        await eventually(is_recorded, 60)

    async def run(self, *lsns, marker):
        """Start, publish these events, and stop once the start's marker is recorded."""
        async with self.relay.leading() as sink:
            for lsn in lsns:
                await (await sink.publish(batch([event(self.topic, lsn)])))
            await self.has_recorded(marker)


@pytest.fixture
async def stage(kafka, topic):
    return Stage(await prepared(kafka.bootstrap_servers, topic), topic)


async def test_only_a_group_that_missed_no_event_passes(stage, kafka, topics, topic):
    await topics.create(topic)
    await stage.run(1, marker=0)
    await produce(kafka, topic, 1)  # at offset 2, as by a replay or another relay
    await stage.run(marker=3)
    await stage.run(2, marker=4)
    await stage.run(marker=6)
    for offset in 1, 2, 3, 4:
        await commit(kafka, f"{topic}.{offset}", topic, offset)

    await topics.delete_records(topic, 0, 5)
    rows = await consumers(stage.variables, code=ExitCode.UNHEALTHY)
    assert list(unread(rows).values()) == [None, None, 1, 1]
    await consumers(stage.variables, "--group", f"{topic}.3")

    await topics.delete_records(topic, 0, 7)
    rows = await consumers(stage.variables, code=ExitCode.UNHEALTHY)
    assert list(unread(rows).values()) == [None] * 4


async def test_periodic_markers_are_recorded_too(stage, kafka, topics, topic):
    await topics.create(topic, configs={"retention.ms": "2000"})
    async with stage.relay.leading() as sink:
        await (await sink.publish(batch([event(topic, 1)])))
        (record,) = await topics.read(topic, 1)
        await stage.has_recorded(record.offset + 3)
    await commit(kafka, topic, topic, record.offset + 1)
    await topics.delete_records(topic, 0, record.offset + 4)

    assert unread(await consumers(stage.variables)) == {topic: 0}


async def test_markers_prove_nothing_about_a_recreated_topic(
    stage, kafka, topics, topic
):
    await topics.create(topic)
    await stage.run(1, marker=0)
    await topics.delete(topic)
    await topics.create_again(topic)
    await produce(kafka, topic, 1)
    await commit(kafka, topic, topic, 0)
    await topics.delete_records(topic, 0, 1)

    rows = await consumers(stage.variables, code=ExitCode.UNHEALTHY)

    assert unread(rows) == {topic: None}


async def test_ranges_are_removed_with_the_position(stage, topics, topic):
    await topics.create(topic)
    await stage.run(1, marker=0)

    async with stage.relay.sink.positions as positions:
        assert [one.name for one in await positions.list_positions()] == [RELAY]
        await positions.remove_position(RELAY)

    assert await stage.ranges() == []
