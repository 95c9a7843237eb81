"""Lossless failovers need no command and page nobody, with or without the slot."""

import asyncio

import pytest

from tests.ordinary import manual

pytestmark = [pytest.mark.postgres, pytest.mark.kafka, pytest.mark.timeout(600)]

RESNAPSHOT = {"CDC_ON_SLOT_LOSS": manual.setting("Prepare", "CDC_ON_SLOT_LOSS")}


async def needs_no_command(shop, promote):
    async with shop.routine():
        assert await shop.follow("Failover", promote) == []


async def test_switchover_without_the_slot(open_shop, consumer):
    shop = await open_shop(consumer, **RESNAPSHOT)
    await shop.database.add_standby()

    await needs_no_command(shop, shop.database.switch_over)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("consumer", "source"),
    [("kafka", "slot"), ("http", "slot"), ("kafka", "polling")],
    indirect=["consumer"],
)
async def test_several_failovers_without_the_slot(open_shop, consumer, source):
    shop = await open_shop(
        consumer, CDC_SOURCE=source, CDC_RETENTION__KEEP_S="15", **RESNAPSHOT
    )
    database = shop.database

    async def crash():
        """The primary hangs before it dies, so that its standby has every event."""
        async with shop.application.blocked():
            await shop.delivers()
            await database.standby_catches_up()
            await database.fail_over()

    for promote in (database.switch_over, crash, database.switch_over):
        await database.add_standby()
        await shop.expire_topic()
        await needs_no_command(shop, promote)


@pytest.mark.slow
@pytest.mark.parametrize("consumer", ["kafka", "http"], indirect=True)
async def test_failover_after_a_quiet_period(open_shop, consumer):
    shop = await open_shop(consumer, CDC_RETENTION__KEEP_S="1h", **RESNAPSHOT)
    await shop.database.add_standby()
    await shop.commits_events(50)
    shop.application.has_events = False
    await asyncio.sleep(70)  # longer than the position's samples reach back
    await shop.expire_topic()

    async def promote():
        await shop.database.switch_over()
        shop.application.has_events = True

    await needs_no_command(shop, promote)
    async with shop.routine():
        await shop.rolling_update(CDC_RETENTION__KEEP_S="2")


@pytest.mark.slow
@pytest.mark.parametrize("consumer", ["kafka", "http"], indirect=True)
async def test_failovers_with_a_synchronized_slot(open_shop, consumer):
    """Postgres holds events back until the old primary is a standby again."""
    shop = await open_shop(consumer, speedup=4, CDC_RETENTION__KEEP_S="15")
    await shop.add_standby_with_slot()

    for promote in (shop.database.switch_over, shop.database.fail_over):

        async def promote_and_rejoin(promote=promote):
            await promote()
            await shop.add_standby_with_slot()

        await shop.expire_topic()
        await needs_no_command(shop, promote_and_rejoin)
