"""The payload of an event that is no longer parked leaves a quiet topic."""

import asyncio
import os

import pytest

from cdc.check_result import Status
from cdc.errors import CdcError
from cdc.sinks.kafka.sink import KafkaSink
from cdc.sinks.kafka.stores.compacted_topic import COMPACTION_LAG, CONFIGS
from tests.integration.sinks.kafka.events import options
from tests.integration.sinks.kafka.exactly_once.relay import Relay, prepared
from tests.servers.kafka import Topics, run_as_printed
from tests.waiting import eventually

pytestmark = pytest.mark.kafka


@pytest.mark.slow
async def test_leader_gets_a_deleted_payload_compacted_away(private_kafka, monkeypatch):
    """The topic is too clean for Kafka to compact it of its own accord."""
    monkeypatch.setattr("cdc.sinks.kafka.stores.parking.ROLL_INTERVAL_S", 0.5)
    broker = private_kafka(properties={"log.cleaner.backoff.ms": "200"})
    settings = await prepared(broker.bootstrap_servers, "shop", parked_topic="parked")
    relay = Relay(settings)

    async with Topics(broker.bootstrap_servers, "parked") as topics:

        async def is_gone(payload):
            return payload not in [r.value for r in await topics.read_to_end("parked")]

        await topics.create("parked", configs=CONFIGS | {COMPACTION_LAG: "2000"})
        async with relay.sink.parking as parking, relay.leading():
            await parking.append([("shop#kept", os.urandom(500_000))])
            for payload in (b"first", b"second"):
                await parking.append([("shop#1", payload), ("shop#1", None)])
                await eventually(lambda p=payload: is_gone(p), 60, what="it is erased")
            found = [one async for piece in parking.read() for one in piece.records]

    assert [key for key, document in found if document] == ["shop#kept"]


@pytest.mark.parametrize(
    ("store", "configs"),
    [("positions", {}), ("parking", {"segment.ms": "3600000"})],
    ids=["positions by an administrator", "parked by 0.6.0"],
)
async def test_check_warns_of_late_compaction_and_its_remedy_works(
    local_kafka, topics, topic, store, configs
):
    await topics.create(topic, configs={"cleanup.policy": "compact"} | configs)
    names = {"state_topic" if store == "positions" else "parked_topic": topic}
    checked = getattr(KafkaSink(options(local_kafka.bootstrap_servers, **names)), store)

    (found,) = await checked.check()
    assert found.status is Status.WARNING
    # Confluent Cloud rejects a shorter lag, and small segments.
    assert found.remedy.endswith("--add-config max.compaction.lag.ms=86400000")
    await asyncio.to_thread(run_as_printed, local_kafka, found.remedy)

    async def passes():
        return (await checked.check())[0].status is Status.OK

    await eventually(passes, what="the check passes")


async def test_topic_created_as_the_remedy_says_passes_the_check(
    local_kafka, topics, topic
):
    """Kafka refuses a name that differs from another only in dots and underscores."""
    colliding = await topics.create(f"{topic}.a")
    settings = options(local_kafka.bootstrap_servers, parked_topic=f"{topic}_a")
    parking = KafkaSink(settings).parking
    with pytest.raises(CdcError) as refused:
        await parking.make()
    await topics.delete(colliding)

    await asyncio.to_thread(run_as_printed, local_kafka, refused.value.hint)

    async def passes():
        return (await parking.check())[0].status is Status.OK

    await eventually(passes, what="the check passes")
