"""The procedures for moving to another Kafka cluster, while the application writes."""

import json
import re

import pytest
from aiokafka import AIOKafkaProducer

from cdc.local import LocalKafka
from tests.faults.load import Load, outcome
from tests.relays.harness import Relay
from tests.servers.kafka import Topics
from tests.waiting import eventually

pytestmark = [pytest.mark.postgres, pytest.mark.kafka, pytest.mark.slow]

PARTITIONS = 3
RETENTION = {
    "CDC_RETENTION__KEEP_S": "1",
    "CDC_RETENTION__INTERVAL_S": "1",
    "CDC_STATUS_INTERVAL_S": "1",
}


@pytest.fixture(scope="module")
def new_kafka():
    with LocalKafka() as server:
        yield server


class Move:
    """A relay on the old cluster, the application's writes, and the new cluster."""

    def __init__(self, relay, old, new, address, topic):
        self.relay, self.old, self.new = relay, old, new
        self.address, self.topic = address, topic
        self.load = Load(relay.source.dsn, pause_s=0.2)

    async def publish_to_old_cluster(self, *, crashes=False):
        async with self.relay.process() as process:
            await process.streaming()
            await self.flow()
            if crashes:
                await process.kill()
            else:
                assert await process.stop(60) == 0
        await self.load.grown_by(20)
        self.relay.overrides["CDC_KAFKA__BOOTSTRAP_SERVERS"] = self.address

    async def flow(self, cluster=None):
        """Wait until some new events have arrived."""
        await self.load.grown_by(40)
        await self.arrived(cluster or self.old)

    async def arrived(self, cluster):
        newest = next(reversed(self.load.committed)).encode()

        async def has_arrived():
            records = await cluster.read_to_end(self.topic)
            return any(dict(one.headers)["id"] == newest for one in records)

        await eventually(has_arrived, 60)

    async def mirror(self):
        """Copy records as MirrorMaker does: with new offsets and producer ids."""
        positions = self.relay.overrides["CDC_KAFKA__STATE_TOPIC"]
        await self.new.create(positions, configs={"cleanup.policy": "compact"})
        async with AIOKafkaProducer(bootstrap_servers=self.address) as producer:
            for topic in (self.topic, positions):
                for one in await self.old.read_to_end(topic):
                    place = one.partition, one.timestamp, list(one.headers)
                    await producer.send(topic, one.value, one.key, *place)

    async def read_to_end(self, topic, deadline_s):
        """Read as a consumer that finishes the old cluster, and then moves."""
        old = await self.old.read_to_end(topic, deadline_s)
        return old + await self.new.read_to_end(topic, deadline_s)

    async def is_pruned(self):
        return not await self.relay.source.value("SELECT count(*) FROM outbox")


@pytest.fixture
async def move(request, source_of, kafka, new_kafka, topics, topic):
    settings = {
        "CDC_SOURCE": getattr(request, "param", "slot"),
        "CDC_KAFKA__BOOTSTRAP_SERVERS": kafka.bootstrap_servers,
        "CDC_KAFKA__STATE_TOPIC": f"{topic}.positions",
        "CDC_KAFKA__PARKED_TOPIC": f"{topic}.parked",
        "CDC_OUTBOX__TOPIC": topic,
    }
    relay = Relay(source=await source_of("18", "pgoutput"), overrides=settings)
    async with Topics(new_kafka.bootstrap_servers, topic) as new:
        for cluster in (topics, new):
            await cluster.create(topic, partitions=PARTITIONS)
        await relay.succeeds("init", "--yes")
        yield Move(relay, topics, new, new_kafka.bootstrap_servers, topic)


both_sources = pytest.mark.parametrize("move", ["slot", "polling"], indirect=True)


def events_in(process, *names):
    return [line for line in process.log if line.get("event") in names]


@both_sources
async def test_move_to_an_empty_cluster_repeats_nothing_and_keeps_pruning(move):
    relay = move.relay
    async with move.load.running():
        await move.publish_to_old_cluster()
        await relay.succeeds("init", "--yes")
        async with relay.process(CDC_SLOT__TAKEOVER="true") as first:
            await move.flow(move.new)
            assert await first.stop(60) == 0

    async with relay.process(**RETENTION):
        assert (
            json.loads(await relay.succeeds("recover", "--dry-run", "--json"))["steps"]
            == []
        )
        await eventually(move.is_pruned, 60)
    assert (await outcome(move.load, move, move.topic)).repeats == 0
    assert not events_in(first, "rows_not_in_stream", "topic_lost")


@both_sources
async def test_forgotten_setting_is_named_everywhere_and_still_works_later(move):
    relay = move.relay
    async with move.load.running():
        await move.publish_to_old_cluster()
        async with relay.process(**RETENTION) as first:
            kept = await first.logged(60, event="rows_not_proven_published")
            plan = await relay.succeeds("recover", "--dry-run")
            assert await first.stop(60) == 0

    (warning,) = events_in(first, "rows_not_in_stream")
    name, value = re.search(r"(CDC_\w+)=(\w+)", warning["remedy"]).groups()
    assert name in kept["remedy"]
    assert name in plan
    async with relay.process(**RETENTION, **{name: value}):
        await eventually(move.is_pruned, 60)
    assert (await outcome(move.load, move, move.topic)).repeats == 0


@both_sources
async def test_move_to_a_mirror_repeats_nothing_and_raises_no_alarm(move):
    relay = move.relay
    async with move.load.running():
        await move.publish_to_old_cluster()
        await move.mirror()
        async with relay.process() as first:
            await move.flow(move.new)
            await first.kill()

    async with relay.process() as second:
        assert (await outcome(move.load, move.new, move.topic)).repeats == 0
        await second.streaming()
        await relay.succeeds("audit")
        await relay.succeeds("status")
    told = "kafka_cluster_changed", "topic_lost", "start_at_least_once"
    assert [line["event"] for line in events_in(first, *told)] == [told[0]]
    assert not events_in(second, *told)


async def test_failover_to_a_mirror_still_raises_the_alarm(move):
    """Without a requested stop, nothing shows that the copy is complete."""
    async with move.load.running():
        await move.publish_to_old_cluster(crashes=True)
    await move.mirror()

    async with move.relay.process() as process:
        await process.logged(60, event="topic_lost", topic=move.topic)
        await outcome(move.load, move.new, move.topic)
