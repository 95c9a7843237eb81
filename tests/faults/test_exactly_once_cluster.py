"""Three brokers: leaders and coordinators die, freeze and move while relays start."""

import asyncio
import random
from contextlib import asynccontextmanager
lazy from collections.abc import AsyncIterator, Awaitable, Callable

import pytest

from tests.conftest import KAFKA_VERSION
from tests.faults.once import SENDS, STEPS, Scene, scene_on
from tests.servers.kafka_cluster import KafkaCluster
lazy from tests.servers.postgres import Source

pytestmark = [pytest.mark.faults, pytest.mark.postgres, pytest.mark.kafka]

COORDINATORS = "__transaction_state"
FAULTS = ("killed", "stopped", "frozen", "moved")
ROUNDS = 8
PATIENCE_S = 120.0
"""A coordinator waits half a minute for a frozen partition leader."""


@asynccontextmanager
async def away(
    scene: Scene, cluster: KafkaCluster, topic: str, fault: str
) -> AsyncIterator[None]:
    """Fail or replace the leader of a topic's first partition during the block."""
    leader, *_ = await scene.stage.topics.leaders(topic)
    broker = cluster.brokers[leader]
    if fault == "moved":
        others = [number for number in cluster.brokers if number != leader]
        await scene.stage.topics.prefer(topic, [*others, leader])
        yield
    elif fault == "frozen":
        broker.freeze()
        try:
            yield
        finally:
            broker.thaw()
    else:
        await asyncio.to_thread(broker.kill if fault == "killed" else broker.stop)
        yield
        await asyncio.to_thread(broker.start)


@pytest.mark.slow
@pytest.mark.timeout(1500)
@pytest.mark.parametrize("fault", FAULTS)
async def test_exactly_once_when_brokers_fail_during_startup(
    source_of: Callable[..., Awaitable[Source]], topic: str, fault: str
) -> None:
    """The previous relay's delayed requests reach the new partition leader."""
    chance = random.Random(fault)  # noqa: S311 - faults, not secrets
    source = await source_of()
    cluster = KafkaCluster(KAFKA_VERSION)
    with await asyncio.to_thread(cluster.__enter__):
        kafka = cluster.bootstrap_servers
        async with scene_on(source, cluster.network, kafka, topic, replicas=3) as scene:
            for number in range(ROUNDS):
                late = await scene.killed_at(SENDS)
                with scene.holding(chance.choice(STEPS)) as held:
                    relay = await scene.start()
                    await held.reached(PATIENCE_S)
                whose = COORDINATORS if number % 2 else topic
                async with away(scene, cluster, whose, fault):
                    held.let_go()
                    await relay.streaming(PATIENCE_S)
                    await scene.network.repeat(late)
                await scene.network.repeat(late)
                await relay.kill()
                await scene.nothing_twice()
            await scene.ends_well()
