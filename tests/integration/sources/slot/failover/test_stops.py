"""After a promotion that may have lost events, the relay stops and explains why."""

import asyncio
lazy from collections.abc import Awaitable, Callable

import pytest

from tests.relays.to_file import accepted_gap
lazy from tests.servers.standby_pair import StandbyPair

pytestmark = pytest.mark.postgres


@pytest.mark.parametrize("major", ["15", "18"])
async def test_a_promoted_standby_without_the_slot_stops_the_relay(
    pair_of: Callable[..., Awaitable[StandbyPair]], major: str
) -> None:
    """No stream has the rows since then, so the operator gets two choices."""
    pair = await pair_of(major)
    shop = pair.shop
    before = await shop.run_once()
    missed = await pair.source.insert_event()
    await pair.caught_up()
    left_at = shop.position().end_lsn
    await pair.fail_over()
    unseen = await pair.source.insert_event()

    stderr = await shop.refuses("slot_lost")

    assert f"slot {pair.source.slot} no longer exists" in stderr
    assert "(a standby without it was promoted, to timeline 2)" in stderr
    assert accepted_gap(stderr) == str(left_at)
    assert "cdc recover" in stderr
    code, _out, err = await shop.cdc("adopt", "--yes", "--accept-gap", str(left_at))
    assert code == 0, err
    after = await shop.run_once()
    assert shop.ids() == before + after
    assert {missed, unseen}.isdisjoint(shop.ids())
    position = shop.position()
    assert (position.identity.timeline, position.epoch) == (2, 0)


@pytest.mark.slow
async def test_resnapshot_ignores_xids_that_were_lost_with_the_old_primary(
    pair_of: Callable[..., Awaitable[StandbyPair]],
) -> None:
    """The new primary reuses the xids that were lost with the old one.

    A horizon derived from the lost WAL would omit the rows that now have them.
    """
    pair = await pair_of("15")
    shop = pair.shop
    async with shop.process() as relay:
        await relay.streaming()
        before = [await pair.source.insert_event() for _ in range(3)]
        await pair.stored(before[-1])
        received = await pair.lag()
        await pair.passed(await pair.write_idle(50))
        await pair.sampled_at(received)
        await pair.passed(await pair.write_idle(1))
        assert await relay.stop() == 0
    lost_horizon = shop.position().coverage.horizon
    assert lost_horizon is not None
    await pair.fail_over()
    missed = [await pair.source.insert_event() for _ in range(3)]
    newest = int(await pair.source.value("SELECT max(xmin::text::int8) FROM outbox"))
    assert newest < lost_horizon
    await pair.write_idle(100)
    assert newest + 100 > lost_horizon
    await shop.refuses("slot_lost")

    code, _out, err = await shop.cdc("resnapshot", "--yes")

    assert code == 0, err
    after = await shop.run_once()
    assert shop.ids() == before + missed + after


async def test_events_that_the_promoted_standby_never_had_stop_the_relay(
    pair_of: Callable[..., Awaitable[StandbyPair]],
) -> None:
    """Consumers have seen events that no longer exist, so a new epoch is required."""
    pair = await pair_of()
    shop = pair.shop
    async with shop.process() as relay:
        await relay.streaming()
        before = [await pair.source.insert_event() for _ in range(3)]
        await pair.stored(before[-1])
        await pair.copy_slot()
        await pair.lag()
        ghost = await pair.source.insert_event(key="ghost")
        await pair.stored(ghost)
        assert await relay.stop() == 0
    last_transaction = shop.position().last_transaction
    assert last_transaction is not None
    await pair.fail_over()
    after = [await pair.source.insert_event()]

    stderr = await shop.refuses()

    assert f"timeline 1 was left at {await pair.switch()}, before" in stderr
    assert f"ends at {last_transaction.end_lsn}" in stderr
    assert "cdc recover" in stderr
    code, out, err = await shop.cdc("adopt")
    assert code == 0, err
    assert "epoch 1 begins" in out
    after += await shop.run_once()
    assert shop.ids() == [*before, ghost, *after]
    newest = dict(shop.events()[-1]["headers"])
    assert newest["cdc.position"].startswith("0001-")
    assert shop.position().identity.timeline == 2


@pytest.mark.slow
async def test_the_old_primary_that_comes_back_is_refused(
    pair_of: Callable[..., Awaitable[StandbyPair]],
) -> None:
    """It accepts writes, and its slot looks intact. The current primary is down."""
    pair = await pair_of()
    shop = pair.shop
    async with shop.process() as relay:
        await relay.streaming()
        before = [await pair.source.insert_event()]
        await pair.stored(before[-1])
        await pair.copy_slot()
        await pair.caught_up()
        await pair.fail_over()
        before.append(await pair.source.insert_event())
        await pair.stored(before[-1])
        assert await relay.stop() == 0
    assert shop.position().identity.timeline == 2

    await asyncio.to_thread(pair.standby.stop)
    await asyncio.to_thread(pair.primary.start)
    await pair.source.disconnect()
    await pair.source.insert_event(key="split brain")

    stderr = await shop.refuses()
    assert "on timeline 1, which is older than the relay's timeline 2" in stderr
    assert "the old primary" in stderr

    async with shop.process() as relay:
        await relay.logged(event="giving_up", kind="position_mismatch")
        assert (await relay.get("/readyz"))[0] == 503
        await asyncio.to_thread(pair.primary.kill)
        await asyncio.to_thread(pair.standby.start)
        await pair.source.disconnect()
        before.append(await pair.source.insert_event())
        await relay.streaming()
        await shop.has(*before)
        assert await relay.stop() == 0
    assert shop.ids() == before


@pytest.mark.slow
async def test_lost_event_is_noticed_when_the_relay_died_before_storing_it(pair_of):
    pair = await pair_of("15")
    shop = pair.shop
    await shop.run_once()
    await pair.carry_slot()
    stale_position = shop.sidecar.read_bytes()
    (kept,) = await shop.run_once(1)
    await pair.lag()
    await shop.run_once(1)
    shop.sidecar.write_bytes(stale_position)
    await pair.fail_over()

    assert "before the last event delivered (commits at" in await shop.refuses()

    assert (await shop.cdc("adopt"))[0] == 0
    await shop.run_once(1)
    original, resent = (one for one in shop.events() if one["id"] == kept)
    assert resent == original
    assert dict(shop.events()[-1]["headers"])["cdc.position"].startswith("0001-")


@pytest.mark.slow
async def test_lost_event_is_noticed_when_it_was_only_parked(pair_of):
    pair = await pair_of("15")
    shop = pair.shop
    await pair.source.execute("ALTER TABLE outbox ALTER aggregatetype DROP NOT NULL")
    await shop.run_once()
    await pair.carry_slot()
    await pair.lag()
    stale_position = shop.sidecar.read_bytes()
    async with shop.process(CDC_ON_REFUSED="park") as relay:
        await pair.stored(await pair.source.insert_event(None))
        await relay.kill()
    shop.sidecar.write_bytes(stale_position)
    await pair.fail_over()

    assert "timeline 1 was left at" in await shop.refuses(CDC_ON_REFUSED="park")


async def test_row_that_a_failover_has_lost_does_not_count_as_deleted(pair_of):
    pair = await pair_of("15")
    shop = pair.shop
    await shop.run_once(1)
    await pair.lag()
    await shop.run_once(1)
    await pair.fail_over()
    missed = await pair.source.insert_event()

    await shop.succeeds("recover", "--yes", CDC_RETENTION__KEEP_S="1h")

    assert shop.ids()[-1] == missed
    assert not shop.position().losses.listed
