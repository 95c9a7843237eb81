"""Each event is in Kafka's log exactly once, despite kills, freezes and delays.

That holds for a ``read_uncommitted`` consumer, and each key stays in order. The default
suite runs one round of each fault; ``make faults`` runs many.
"""

import asyncio
import signal
lazy from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

import pytest

from tests.conftest import KAFKA_VERSION
from tests.faults.killing import chances, kill_relays
from tests.faults.once import (
    PARTITIONS,
    SENDS,
    STEPS,
    STORES,
    LogFault,
    Scene,
    scene_on,
)
from tests.servers.kafka_cluster import KafkaCluster
from tests.servers.kafka_network import KafkaNetwork
from tests.servers.kafka_security import PROXIED, SharedKafka
lazy from tests.servers.postgres import Source

pytestmark = [pytest.mark.faults, pytest.mark.postgres, pytest.mark.kafka]

both_plugins = pytest.mark.parametrize(
    "server", [("18", "pgoutput"), ("15", "wal2json")], ids="-".join
)
ANY_TIME = "any time"
SOME = 200
"""The number of events that are committed between two faults."""


@pytest.fixture
def server() -> tuple[str, str]:
    """The default Postgres version and output plugin."""
    return "18", "pgoutput"


@pytest.fixture
async def scene(
    server: tuple[str, str],
    source_of: Callable[..., Awaitable[Source]],
    local_kafka: SharedKafka,
    kafka_proxy_port: int,
    topic: str,
) -> AsyncIterator[Scene]:
    """A database on a shared Postgres, and the shared Kafka."""
    network = KafkaNetwork({kafka_proxy_port: local_kafka.port(PROXIED)})
    source = await source_of(*server)
    kafka = local_kafka.bootstrap_servers
    async with scene_on(source, network, kafka, topic) as fresh:
        yield fresh


async def killed_relays(scene: Scene, steps: Sequence[str], seed: int = 0) -> None:
    """Kill a relay at each step; its last request arrives, or is lost."""
    chance = chances(seed)
    for step in steps:
        if step == ANY_TIME:
            await kill_relays([scene.start], scene.load, chance, events=range(2000))
        else:
            last_request = await scene.killed_at(step)
            if chance.random() < 0.5:
                await last_request.arrive()
        await scene.nothing_twice()
    await scene.ends_well()


async def late_requests(scene: Scene, steps: Sequence[str]) -> None:
    """Deliver a dead relay's requests just as its successor reaches each step."""
    relay = await scene.start()
    for step in steps:
        late = await scene.kill_at(SENDS, relay)
        with scene.holding(step) as held:
            relay = await scene.start()
            await held.reached()
            await late.arrive()
        await held.arrive()
        await scene.nothing_twice()
    await relay.kill()
    await scene.ends_well()


async def frozen_relays(scene: Scene, rounds: int) -> None:
    """Freeze a relay while it sends, and resume it once it has a successor."""
    await scene.stage.shorten_sender_timeout()
    relay = await scene.start()
    for _ in range(rounds):
        with scene.holding(SENDS) as late:
            await late.reached()
            relay.signal(signal.SIGSTOP)
        successor = await scene.start()
        await successor.streaming()
        await scene.load.grown_by(SOME)
        relay.signal(signal.SIGCONT)
        await late.arrive()
        await scene.load.grown_by(SOME)
        await relay.kill()
        await scene.nothing_twice()
        relay = successor
    await relay.kill()
    await scene.ends_well()


async def killed_brokers(source: Source, topic: str, rounds: int) -> None:
    """Kill the only broker, and in every second round the relay too."""
    cluster = KafkaCluster(KAFKA_VERSION, size=1)
    with await asyncio.to_thread(cluster.__enter__):
        (broker,) = cluster.brokers.values()
        kafka = cluster.bootstrap_servers
        async with scene_on(source, cluster.network, kafka, topic) as scene:
            relay = await scene.start()
            for number in range(rounds):
                await relay.streaming(60.0)
                await scene.load.grown_by(SOME)
                await asyncio.to_thread(broker.kill)
                if number % 2:
                    await relay.kill()
                    relay = await scene.start()
                await asyncio.to_thread(broker.start)
                await scene.nothing_twice()
            await relay.kill()
            await scene.ends_well()


async def changed_topics(scene: Scene, rounds: int) -> None:
    """Between starts, add partitions, recreate the topic or change compression."""
    chance = chances(rounds)
    partitions = PARTITIONS
    for number in range(rounds):
        codec = chance.choice(["none", "gzip", "lz4", "snappy", "zstd"])
        step = chance.choice(STEPS)
        last_request = await scene.killed_at(step, CDC_KAFKA__COMPRESSION=codec)
        await last_request.arrive()
        if number % 5 == 4:
            await scene.topic_made_again()
            partitions = PARTITIONS
        else:
            partitions += chance.randint(1, 3)
            await scene.stage.topics.grow(scene.stage.topic, partitions)
        await scene.nothing_twice()
    await scene.ends_well()


@both_plugins
async def test_exactly_once_when_relays_are_killed(scene: Scene) -> None:
    await killed_relays(scene, [STORES, *STEPS])


async def test_exactly_once_when_requests_of_dead_relays_arrive_late(
    scene: Scene,
) -> None:
    await late_requests(scene, STEPS)


async def test_exactly_once_when_a_frozen_relay_resumes(
    scene: Scene,
) -> None:
    await frozen_relays(scene, rounds=1)


async def test_exactly_once_when_the_broker_is_killed(
    source_of: Callable[..., Awaitable[Source]], topic: str
) -> None:
    await killed_brokers(await source_of(), topic, rounds=1)


async def test_exactly_once_when_partitions_are_added(
    scene: Scene,
) -> None:
    # A single broker applies each request whole, so no event is missing before a later
    # one. Only test_published_offsets.py proves that stored offsets wait for a missing
    # event.
    await scene.killed_at(STORES)
    await scene.stage.topics.grow(scene.stage.topic, PARTITIONS + 3)
    await scene.killed_at(STORES)
    await scene.ends_well()


async def test_exactly_once_when_compression_changes(
    scene: Scene,
) -> None:
    await scene.killed_at(STORES, CDC_KAFKA__COMPRESSION="gzip")
    await scene.killed_at(STORES, CDC_KAFKA__COMPRESSION="zstd")
    await scene.ends_well()


async def test_exactly_once_when_the_topic_is_recreated(
    scene: Scene,
) -> None:
    """The relay keeps running meanwhile."""
    relay = await scene.start()
    await relay.streaming()
    await scene.load.grown_by(SOME)
    await scene.topic_made_again()
    await scene.kill_at(STORES, relay)
    await scene.ends_well()


async def test_duplicate_check_used_by_these_tests_detects_a_duplicate(
    scene: Scene,
) -> None:
    """Otherwise the tests above would prove nothing."""
    await scene.killed_at(STORES, CDC_KAFKA__DELIVERY="at_least_once")
    with pytest.raises(LogFault, match="stands in the log twice"):
        await scene.ends_well(CDC_KAFKA__DELIVERY="at_least_once")


# The long runs, split into tests of at most ten minutes: 200 kills, 100 late requests,
# 50 frozen relays, 20 broker kills and 50 topic changes.


@pytest.mark.slow
@pytest.mark.timeout(1200)
@both_plugins
@pytest.mark.parametrize("seed", range(4))
async def test_exactly_once_across_25_kills(scene: Scene, seed: int) -> None:
    steps = chances(seed).choices([*STEPS, ANY_TIME], k=25)
    await killed_relays(scene, steps, seed)


@pytest.mark.slow
@pytest.mark.timeout(1200)
@both_plugins
@pytest.mark.parametrize("seed", range(2))
async def test_exactly_once_across_25_late_requests(scene: Scene, seed: int) -> None:
    await late_requests(scene, chances(seed).choices(STEPS, k=25))


@pytest.mark.slow
@pytest.mark.timeout(1200)
@both_plugins
async def test_exactly_once_across_25_freezes(scene: Scene) -> None:
    await frozen_relays(scene, rounds=25)


@pytest.mark.slow
@pytest.mark.timeout(1200)
@both_plugins
async def test_exactly_once_across_25_topic_changes(
    scene: Scene,
) -> None:
    await changed_topics(scene, rounds=25)


@pytest.mark.slow
@pytest.mark.timeout(1200)
@both_plugins
async def test_exactly_once_across_10_broker_kills(
    source_of: Callable[..., Awaitable[Source]], server: tuple[str, str], topic: str
) -> None:
    await killed_brokers(await source_of(*server), topic, rounds=10)
