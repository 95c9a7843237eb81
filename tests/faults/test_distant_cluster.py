"""Three brokers 70 ms away: order and exactly-once hold with pipelined requests."""

import asyncio

import pytest

from tests.conftest import KAFKA_VERSION
from tests.faults.once import SENDS, scene_on
from tests.faults.test_exactly_once_cluster import PATIENCE_S, away
from tests.servers.kafka_cluster import KafkaCluster
from tests.waiting import eventually

pytestmark = [
    *(pytest.mark.faults, pytest.mark.postgres, pytest.mark.kafka),
    *(pytest.mark.slow, pytest.mark.timeout(600)),
]

SMALL_BATCHES = {"CDC_KAFKA__BATCH_BYTES": "2000"}
TOO_LARGE, OUT_OF_SEQUENCE = 10, 45
ATTEMPTS = 10


@pytest.fixture(scope="module")
def cluster():
    with KafkaCluster(KAFKA_VERSION) as started:
        started.network.round_trip_s = 0.07
        yield started


@pytest.fixture
async def scene(source_of, cluster, topic):
    source, kafka = await source_of(), cluster.bootstrap_servers
    async with scene_on(source, cluster.network, kafka, topic, replicas=3) as scene:
        yield scene


async def pipelining(scene):
    """Wait until a broker has several of the relay's requests at once."""
    scene.network.most_unanswered = 0
    await eventually(
        lambda: scene.network.most_unanswered >= 3, PATIENCE_S, what="pipelining"
    )


async def test_leaders_move_stop_and_die(scene, cluster, topic):
    relay = await scene.start(**SMALL_BATCHES)
    for fault in ("killed", "moved", "stopped", "moved"):
        await pipelining(scene)
        leader, *_ = await scene.stage.topics.leaders(topic)

        async def has_moved(leader=leader):
            return (await scene.stage.topics.leaders(topic))[0] not in (leader, -1)

        async with away(scene, cluster, topic, fault):
            await eventually(has_moved, PATIENCE_S, what="a new leader")
            await pipelining(scene)
        await scene.nothing_twice()
    await relay.kill()
    await scene.ends_well()


@pytest.mark.parametrize("delivery", ["exactly_once", "at_least_once"])
async def test_responses_are_lost(scene, delivery):
    """The broker recognizes the retries, so this needs no read-back."""
    settings = SMALL_BATCHES | {"CDC_KAFKA__DELIVERY": delivery}
    relay = await scene.start(**settings)
    for _ in range(8):
        scene.network.responses_to_lose = 3
        await eventually(
            lambda: not scene.network.responses_to_lose, PATIENCE_S, what="the loss"
        )
    await scene.completes(relay)


async def test_batch_is_rejected_with_others_behind_it(scene, topic):
    """A lowered size limit rejects full batches, but would admit smaller ones.

    The first rejected batch may have none behind it. The relay then halves its batches,
    so each further attempt needs a new process.
    """
    codes = scene.network.produce_codes
    for _ in range(ATTEMPTS):
        relay = await scene.start(**SMALL_BATCHES)
        await relay.streaming(PATIENCE_S)
        await pipelining(scene)
        codes.clear()
        await scene.stage.topics.configure(topic, max_message_bytes=1500)
        await eventually(lambda: TOO_LARGE in codes, PATIENCE_S, what="a rejection")
        await relay.logged(PATIENCE_S, event="retrying")
        await relay.streaming(PATIENCE_S)
        await pipelining(scene)
        await relay.kill()
        await scene.stage.topics.configure(topic, max_message_bytes=1_000_000)
        if OUT_OF_SEQUENCE in codes:
            break
    assert OUT_OF_SEQUENCE in codes, "no rejected batch had another behind it"
    await scene.ends_well()


async def test_relays_are_killed(scene):
    """Every other relay's last requests arrive only while its successor streams."""
    late = None
    for number in range(6):
        relay = await scene.start(**SMALL_BATCHES)
        await relay.streaming(PATIENCE_S)
        await asyncio.gather(pipelining(scene), *([late.arrive()] if late else []))
        if number % 2:
            await relay.kill()
        else:
            late = await scene.kill_at(SENDS, relay)
        await scene.nothing_twice()
    await scene.ends_well()
