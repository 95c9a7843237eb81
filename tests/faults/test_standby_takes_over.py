"""A standby relay takes over promptly, however the leader fails."""

import asyncio
import logging
import signal
import time
from contextlib import AsyncExitStack
from dataclasses import replace
lazy from collections.abc import Awaitable, Callable

import pytest

from tests.faults.load import Load, outcome
from tests.faults.stage import SENDER_TIMEOUT_S, Stage
from tests.relays.process import RelayProcess, one_leads
from tests.waiting import eventually
lazy from cdc.local import LocalPostgres
lazy from tests.servers.postgres import Source
lazy from tests.servers.proxy import Proxy

pytestmark = [pytest.mark.faults, pytest.mark.postgres, pytest.mark.kafka]

SLACK_S = 10.0
"""Allows for a busy machine; the log shows the actual times."""

_log = logging.getLogger(__name__)


async def takes_over(relay: RelayProcess, since: float, deadline_s: float) -> float:
    """Wait until a standby leads, and return the seconds elapsed."""
    await relay.logged(deadline_s, event="state", state="streaming")
    seconds = time.monotonic() - since
    _log.info("took over after %.2f s", seconds)
    return seconds


@pytest.mark.parametrize(
    ("ending", "limit_s"),
    [
        (signal.SIGTERM, SLACK_S),
        (signal.SIGKILL, SLACK_S),
        (signal.SIGSTOP, SENDER_TIMEOUT_S + SLACK_S),
    ],
    ids=["SIGTERM", "SIGKILL", "SIGSTOP"],
)
async def test_standby_takes_over_when_the_leader_stops_dies_or_freezes(
    shared_stage: Stage, ending: signal.Signals, limit_s: float
) -> None:
    if ending is signal.SIGSTOP:
        await shared_stage.shorten_sender_timeout()
    load = Load(shared_stage.source.dsn)
    async with AsyncExitStack() as relays:
        leader = await relays.enter_async_context(shared_stage.process())
        await leader.streaming()
        standby = await relays.enter_async_context(shared_stage.process())
        await standby.standing_by()
        async with load.running():
            await load.grown_by(400)
            assert await standby.metric("walferry_events_published_total") == 0

            leader.signal(ending)
            await takes_over(standby, time.monotonic(), limit_s)
            await load.grown_by(400)
            if ending is signal.SIGSTOP:
                leader.signal(signal.SIGCONT)
                await leader.standing_by()
            await shared_stage.caught_up()
        found = await outcome(load, shared_stage.topics, shared_stage.topic)
        assert await standby.stop() == 0
    assert "Traceback" not in standby.stderr
    if ending is signal.SIGTERM:
        assert found.repeats == 0


async def test_standby_takes_over_when_the_leader_is_cut_off(
    shared_stage: Stage, proxy: Callable[..., Awaitable[Proxy]]
) -> None:
    """The old leader returns as its successor's standby."""
    between = await proxy(*shared_stage.source.host_and_port)
    load = Load(shared_stage.source.dsn)
    dsn = shared_stage.source.dsn_through(between)
    async with shared_stage.process(CDC_POSTGRES__DSN=dsn) as leader:
        await leader.streaming()
        async with shared_stage.process() as standby:
            await standby.standing_by()
            async with load.running():
                await load.grown_by(400)

                await between.cut()
                await takes_over(standby, time.monotonic(), SLACK_S)
                await load.grown_by(400)
                await between.restore()
                await leader.standing_by()
                await shared_stage.caught_up()
            await outcome(load, shared_stage.topics, shared_stage.topic)
            assert await standby.stop() == 0
        await leader.streaming()
        assert await leader.stop() == 0


async def test_rolling_update_always_leaves_a_leader(
    shared_stage: Stage,
) -> None:
    """An old relay is stopped only after a new one is ready."""
    load = Load(shared_stage.source.dsn)
    async with AsyncExitStack() as relays, load.running():
        old, new = [], []
        for ready in (RelayProcess.streaming, RelayProcess.standing_by):
            old.append(await relays.enter_async_context(shared_stage.process()))
            await ready(old[-1])
        while old:
            new.append(await relays.enter_async_context(shared_stage.process()))
            await new[-1].standing_by()
            assert await old.pop(0).stop() == 0
            # Otherwise the next relay to start could take the lock before the standbys.
            await one_leads(*old, *new)
            await load.grown_by(200)
        await shared_stage.caught_up()
        await one_leads(*new)
        for relay in new:
            assert await relay.stop() == 0
    async with shared_stage.process() as last:
        await last.streaming()
        found = await outcome(load, shared_stage.topics, shared_stage.topic)
        assert await last.stop() == 0
    assert found.repeats == 0


async def test_standby_survives_a_long_server_outage(
    shared_stage: Stage,
    private_postgres: Callable[..., LocalPostgres],
    source_of: Callable[..., Awaitable[Source]],
) -> None:
    """The startup timeout does not apply once it has connected."""
    server = private_postgres("18")
    source = await source_of(server=server)
    await source.create_outbox()
    stage = replace(shared_stage, source=source)
    load = Load(source.dsn)
    async with AsyncExitStack() as relays:
        async with load.running():
            leader = await relays.enter_async_context(stage.process())
            await leader.streaming()
            standby = await relays.enter_async_context(
                stage.process(CDC_STARTUP_TIMEOUT_S="1")
            )
            await standby.standing_by()
            await load.grown_by(400)
            await source.disconnect()
            await asyncio.to_thread(server.stop)
            stopped_at = time.monotonic()
            await standby.logged(event="retrying")
            await eventually(lambda: time.monotonic() - stopped_at > 2.0)
            await asyncio.to_thread(server.start)
            await one_leads(leader, standby)
            await load.grown_by(400)
            assert await leader.stop() == 0
            await standby.streaming()
            await load.grown_by(400)
            await stage.caught_up()
        await outcome(load, stage.topics, stage.topic)
