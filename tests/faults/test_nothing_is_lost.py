"""Kills under load lose nothing, keep keys in order, and resend identical events.

``make faults`` runs most of these; tests/system covers single faults. With
``--log-level=INFO`` each test logs its counts.
"""

import asyncio
import logging
from contextlib import AsyncExitStack
from typing import Any
lazy from collections.abc import Awaitable, Callable

import pytest

from tests.faults.killing import chances, kill_relays
from tests.faults.load import Load, Outcome, outcome
from tests.faults.stage import Stage
from tests.servers.kafka import Topics
lazy from cdc.local import LocalKafka
lazy from tests.servers.postgres import Source

pytestmark = [pytest.mark.faults, pytest.mark.postgres, pytest.mark.kafka]

SEED = 4242
"""Seeds the times at which relays are killed."""

RECOVERY_S = 10.0
"""The relay must have caught up this soon after a server is back."""

_log = logging.getLogger(__name__)


async def killed_relays(stage: Stage, rounds: int, *, repeats: int = 2000) -> None:
    """Kill a succession of relays while they start, catch up or stream.

    Each kill may cause up to ``repeats`` duplicates.
    """
    load = Load(stage.source.dsn)
    async with AsyncExitStack() as relays:

        async def start():
            return await relays.enter_async_context(stage.process())

        async with load.running():
            await kill_relays(
                [start], load, chances(SEED), events=range(50, 901), rounds=rounds
            )
            relay = await start()
            await relay.streaming()
            await load.grown_by(400)
        found = await outcome(load, stage.topics, stage.topic)
        assert await relay.stop() == 0
    assert found.replays <= rounds
    # A kill duplicates only unconfirmed events, not those delivered long ago.
    assert found.repeats <= rounds * repeats


async def through(
    stage: Stage, rounds: int, fault: Callable[[Stage], Awaitable[Any]]
) -> Outcome:
    """Inject a fault repeatedly under load; the same relay survives every round."""
    load = Load(stage.source.dsn)
    pauses = []
    async with stage.process() as relay:
        async with load.running():
            for _ in range(rounds):
                await relay.streaming()
                await load.grown_by(400)
                await fault(stage)
                pauses.append(await stage.caught_up(RECOVERY_S))
                await load.grown_by(400)
        found = await outcome(load, stage.topics, stage.topic)
        assert await relay.stop() == 0
        assert "Traceback" not in relay.stderr
    _log.info("caught up after %s s", [round(pause, 2) for pause in pauses])
    return found


async def restart_fast(stage: Stage) -> None:
    await stage.source.disconnect()
    await asyncio.to_thread(stage.source.server.restart, "fast")


async def restart_immediate(stage: Stage) -> None:
    await stage.source.disconnect()
    await asyncio.to_thread(stage.source.server.restart, "immediate")


async def terminate_walsender(stage: Stage) -> None:
    (row,) = await stage.source.fetch(
        "SELECT pg_terminate_backend(active_pid) AS done FROM pg_replication_slots"
        " WHERE slot_name = %s AND active",
        stage.source.slot,
    )
    assert row["done"]


FAULTS = [restart_fast, restart_immediate, terminate_walsender]


async def through_broker_kills(
    kafka: LocalKafka, source: Source, topic: str, rounds: int
) -> None:
    async with Topics(kafka.bootstrap_servers, topic) as topics:
        stage = Stage(
            source=source, kafka=kafka.bootstrap_servers, topics=topics, topic=topic
        )
        await stage.set()

        async def kill_and_start(_stage: Stage) -> None:
            await asyncio.to_thread(kafka.kill)
            await asyncio.to_thread(kafka.start)

        await through(stage, rounds, kill_and_start)


async def test_relay_survives_a_broker_kill_without_loss(
    private_kafka: Callable[..., LocalKafka],
    source_of: Callable[..., Awaitable[Source]],
    topic: str,
) -> None:
    kafka = await asyncio.to_thread(private_kafka)
    await through_broker_kills(kafka, await source_of(), topic, rounds=1)


@pytest.mark.slow
@pytest.mark.timeout(1800)
async def test_no_event_is_lost_in_five_kills_of_the_broker(
    private_kafka: Callable[..., LocalKafka],
    source_of: Callable[..., Awaitable[Source]],
    topic: str,
) -> None:
    kafka = await asyncio.to_thread(private_kafka)
    await through_broker_kills(kafka, await source_of(), topic, rounds=5)


@pytest.mark.slow
@pytest.mark.timeout(1800)
async def test_no_event_is_lost_in_fifty_kills(stage: Stage) -> None:
    await killed_relays(stage, rounds=50)


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault.__name__)
async def test_no_event_is_lost_in_five_rounds_of_each_fault(
    stage: Stage, fault: Callable[[Stage], Awaitable[Any]]
) -> None:
    await through(stage, 5, fault)
