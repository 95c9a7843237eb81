"""Failures without a disconnect: a frozen relay, and a network that drops packets.

An idle server's silence is tested in ``tests/integration/sources/slot/test_stream.py``.
"""

import signal
from contextlib import AsyncExitStack
from dataclasses import replace
lazy from collections.abc import Awaitable, Callable

import pytest

from tests.faults.load import Load, outcome
from tests.waiting import eventually
lazy from tests.faults.stage import Stage
lazy from tests.servers.proxy import Proxy

pytestmark = [pytest.mark.faults, pytest.mark.postgres, pytest.mark.kafka]


async def is_free(stage: Stage) -> bool:
    row = await stage.source.slot_row()
    assert row is not None
    return not row["active"]


async def test_no_event_is_lost_when_the_relay_is_frozen(impatient: Stage) -> None:
    """The freeze lasts longer than ``wal_sender_timeout``."""
    load = Load(impatient.source.dsn)
    async with impatient.process() as relay:
        async with load.running():
            await relay.streaming()
            await load.grown_by(400)
            relay.signal(signal.SIGSTOP)
            await eventually(lambda: is_free(impatient), 15.0, what="it is given up")
            relay.signal(signal.SIGCONT)
            await impatient.caught_up()
        await outcome(load, impatient.topics, impatient.topic)
        assert await relay.stop() == 0
        assert "Traceback" not in relay.stderr


async def test_frozen_relay_publishes_nothing_after_a_takeover(
    impatient: Stage, kafka_proxy: Proxy
) -> None:
    """Its buffered events now belong to its successor, and it becomes a standby."""
    load = Load(impatient.source.dsn)
    behind_proxy = replace(impatient, kafka=kafka_proxy.address)
    async with behind_proxy.process() as frozen:
        await frozen.streaming()
        async with impatient.process() as second:
            async with load.running():
                await second.standing_by()
                await load.grown_by(400)
                kafka_proxy.stall()
                await load.grown_by(400)
                frozen.signal(signal.SIGSTOP)
                # What it has already sent arrives now; the rest is still in its memory.
                kafka_proxy.resume()
                await second.streaming(15.0)
                await load.grown_by(400)
                frozen.signal(signal.SIGCONT)
                await frozen.standing_by(15.0)
                await load.grown_by(400)
                assert await frozen.metric("walferry_leader") == 0
                assert await second.metric("walferry_leader") == 1
            await outcome(load, impatient.topics, impatient.topic)
            assert await second.stop() == 0
        await frozen.streaming()
        assert await frozen.stop() == 0


async def test_only_one_relay_publishes_at_a_time(
    shared_stage: Stage,
) -> None:
    """A rolling update, then a crash of the new relay."""
    load = Load(shared_stage.source.dsn)
    async with load.running(), AsyncExitStack() as relays:
        first = await relays.enter_async_context(shared_stage.process())
        await first.streaming()
        second = await relays.enter_async_context(shared_stage.process())
        await second.standing_by()
        await load.grown_by(400)
        assert await second.metric("walferry_leader") == 0
        assert await second.metric("walferry_events_published_total") == 0
        assert await first.stop() == 0
        await second.streaming(10.0)
        third = await relays.enter_async_context(shared_stage.process())
        await third.standing_by()
        await load.grown_by(400)
        await second.kill()
        await third.streaming(10.0)
        await load.grown_by(400)
        await shared_stage.caught_up()
        assert await third.stop() == 0
    async with shared_stage.process() as last:
        await last.streaming()
        found = await outcome(load, shared_stage.topics, shared_stage.topic)
        assert await last.stop() == 0
    # A graceful stop confirms all deliveries, so only the kill causes duplicates.
    assert found.replays <= 1


async def test_relay_reconnects_after_a_broker_blackhole(
    shared_stage: Stage, kafka_proxy: Proxy
) -> None:
    """The connection is neither reset nor closed, and nothing is answered."""
    stage = replace(shared_stage, kafka=kafka_proxy.address)
    load = Load(stage.source.dsn)
    async with stage.process(
        CDC_KAFKA__REQUEST_TIMEOUT_S="2", CDC_KAFKA__DELIVERY_TIMEOUT_S="3"
    ) as relay:
        async with load.running():
            await relay.streaming()
            await load.grown_by(400)
            kafka_proxy.stall()

            async def is_not_ready() -> bool:
                return (await relay.get("/readyz"))[0] == 503

            await eventually(is_not_ready, 15.0, what="the silence is noticed")
            before = await stage.slot_at()
            await load.grown_by(400)
            assert await stage.slot_at() == before
            kafka_proxy.resume()
            await stage.caught_up(20.0)
        await outcome(load, stage.topics, stage.topic)
        assert await relay.stop() == 0
        assert "Traceback" not in relay.stderr


async def test_connections_that_deliver_single_bytes_lose_nothing(
    shared_stage: Stage,
    proxy: Callable[..., Awaitable[Proxy]],
    kafka_proxy: Proxy,
) -> None:
    stage = replace(shared_stage, kafka=kafka_proxy.address)
    server = await proxy(*stage.source.host_and_port)
    kafka_proxy.chunk(1)
    server.chunk(1)
    dsn = stage.source.dsn_through(server)
    async with stage.process(CDC_POSTGRES__DSN=dsn) as relay:
        await relay.streaming(60.0)
        ids = [
            await stage.source.insert_event("order", "k", payload=number)
            for number in range(20)
        ]
        records = await stage.topics.read(stage.topic, 20, 30.0)
        assert await relay.stop() == 0
    assert [dict(record.headers)["id"].decode() for record in records] == ids


@pytest.mark.slow
@pytest.mark.timeout(900)
async def test_relay_reconnects_after_a_server_blackhole(
    shared_stage: Stage, proxy: Callable[..., Awaitable[Proxy]]
) -> None:
    """Uses the production timeouts, since a server may be busy for minutes."""
    between = await proxy(*shared_stage.source.host_and_port)
    load = Load(shared_stage.source.dsn)
    dsn = shared_stage.source.dsn_through(between)
    async with shared_stage.process(CDC_POSTGRES__DSN=dsn) as relay:
        async with load.running():
            await relay.streaming()
            await load.grown_by(400)
            between.stall()

            async def is_not_ready() -> bool:
                return (await relay.get("/readyz"))[0] == 503

            await eventually(is_not_ready, 360.0, what="the silence is noticed")
            between.resume()
            await shared_stage.caught_up(60.0)
        await outcome(load, shared_stage.topics, shared_stage.topic)
        assert await relay.stop() == 0
        assert "Traceback" not in relay.stderr
