"""After a promotion, the relay resumes without an operator."""

import asyncio
lazy from collections.abc import Awaitable, Callable

import pytest

from tests.servers.postgres import connect
from tests.servers.postgres_copies import promote
from tests.waiting import eventually
lazy from tests.servers.standby_pair import StandbyPair

pytestmark = pytest.mark.postgres


async def test_relay_resumes_on_the_promoted_standby(
    pair_of: Callable[..., Awaitable[StandbyPair]],
) -> None:
    """Nothing before the position is resent, and the next start finds no mismatch."""
    pair = await pair_of()
    shop = pair.shop
    async with shop.process() as relay:
        await relay.streaming()
        before = [await pair.source.insert_event() for _ in range(3)]
        await pair.stored(before[-1])
        await pair.follow()
        await pair.caught_up()
        started = shop.position()

        await pair.fail_over()

        after = [await pair.source.insert_event() for _ in range(3)]
        await pair.stored(after[-1])
        assert shop.ids() == before + after
        assert await relay.stop() == 0
    position = shop.position()
    assert (started.identity.timeline, position.identity.timeline) == (1, 2)
    assert position.epoch == started.epoch
    assert position.term > started.term

    more = await shop.run_once()
    assert shop.ids() == before + after + more


async def test_duplicates_from_a_lagging_copy_of_the_slot_are_dropped(
    pair_of: Callable[..., Awaitable[StandbyPair]],
) -> None:
    """Only unacknowledged events are published again."""
    pair = await pair_of()
    shop = pair.shop
    async with shop.process() as relay:
        await relay.streaming()
        before = [await pair.source.insert_event() for _ in range(3)]
        await pair.stored(before[-1])
        await pair.copy_slot()
        before += [await pair.source.insert_event() for _ in range(3)]
        await shop.has(*before)
        assert await relay.stop() == 0
    last_transaction = shop.position().last_transaction
    assert last_transaction is not None
    assert await pair.copied_at() < last_transaction.end_lsn
    waiting = [await pair.source.insert_event() for _ in range(2)]
    await pair.caught_up()

    await pair.fail_over()

    more = await shop.run_once()
    assert shop.ids() == before + waiting + more
    assert shop.position().identity.timeline == 2


@pytest.mark.parametrize("plugin", ["pgoutput", "wal2json"])
async def test_manually_copied_slot_is_resumed(
    pair_of: Callable[..., Awaitable[StandbyPair]], plugin: str
) -> None:
    """Before Postgres 17, tools copy the slot's file, which may be outdated."""
    pair = await pair_of("15", plugin)
    shop = pair.shop
    await pair.carry_slot()
    before = await shop.run_once()
    last_transaction = shop.position().last_transaction
    assert last_transaction is not None
    assert await pair.copied_at() < last_transaction.end_lsn
    waiting = [await pair.source.insert_event() for _ in range(2)]
    await pair.caught_up()

    await pair.fail_over()

    more = await shop.run_once()
    assert shop.ids() == before + waiting + more
    position = shop.position()
    assert (position.identity.timeline, position.epoch) == (2, 0)


async def test_lost_wal_without_events_is_harmless(
    pair_of: Callable[..., Awaitable[StandbyPair]],
) -> None:
    """Commits after the promotion arrive, even at LSNs below the old position."""
    pair = await pair_of()
    shop = pair.shop
    async with shop.process() as relay:
        await relay.streaming()
        before = [await pair.source.insert_event() for _ in range(3)]
        await pair.stored(before[-1])
        await pair.copy_slot()
        received = await pair.lag()
        await pair.passed(await pair.write_idle(200))
        await pair.sampled_at(received)
        assert await relay.stop() == 0
    left = shop.position()
    assert left.last_transaction is not None
    assert left.last_transaction.end_lsn <= received < left.end_lsn

    await pair.fail_over()
    after = [await pair.source.insert_event() for _ in range(3)]
    assert await pair.written() < left.end_lsn

    async with shop.process() as relay:
        await relay.streaming()
        await shop.has(*after)
        await pair.stored(after[-1])
        assert await relay.stop() == 0
    assert shop.ids() == before + after
    position = shop.position()
    assert position.identity.timeline == 2
    assert position.end_lsn < left.end_lsn
    lost = {one for one in left.coverage.samples if one.lsn > received}
    assert lost
    assert lost.isdisjoint(position.coverage.samples)
    assert left.coverage.horizon is not None
    # It is now an older sample's horizon, or one from the new server.
    assert position.coverage.horizon != left.coverage.horizon


async def test_standby_may_be_promoted_while_streaming(
    pair_of: Callable[..., Awaitable[StandbyPair]],
) -> None:
    """What it sends after the promotion is the same history, also after a restart."""
    pair = await pair_of()
    shop = pair.shop
    dsn = pair.dsn_of(pair.standby)
    async with await connect(dsn) as standby:
        making = asyncio.create_task(
            standby.execute(
                "SELECT pg_create_logical_replication_slot('own', 'pgoutput')"
            )
        )

        async def is_made() -> bool:
            # Creating a slot on a standby waits for a running-xacts record from the
            # primary.
            await pair.source.execute("SELECT pg_log_standby_snapshot()")
            return making.done()

        await eventually(is_made, 30.0, what="the standby has a slot of its own")
        await making
    async with shop.process(CDC_POSTGRES__DSN=dsn, CDC_SLOT__NAME="own") as relay:
        await relay.streaming()
        before = await pair.source.insert_event()
        await shop.has(before)
        await pair.source.disconnect()
        await asyncio.to_thread(pair.primary.kill)
        await asyncio.to_thread(promote, pair.standby)
        after = await pair.source.insert_event()
        await shop.has(after)
        assert await relay.stop() == 0

    async with shop.process(CDC_POSTGRES__DSN=dsn, CDC_SLOT__NAME="own") as relay:
        last = await pair.source.insert_event()
        await shop.has(last)
        assert await relay.stop() == 0
    assert shop.ids() == [before, after, last]
    assert shop.position().identity.timeline == 2
