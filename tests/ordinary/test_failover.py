"""Lossless failovers need no command and page nobody, with or without the slot."""

import asyncio

import pytest

from cdc.local.ports import LOOPBACK
from tests.ordinary import manual
from tests.ordinary.database import sql, wait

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


async def invalidate_demoted_slot(database):
    """From Postgres 16, a cleanup of the catalog invalidates a standby's slot."""

    async def is_invalid():
        await database.sql(
            "CREATE TABLE scratch ()", "DROP TABLE scratch", "CHECKPOINT", "VACUUM"
        )
        query = "SELECT conflicting FROM pg_replication_slots"
        return any(await sql(database.standby.dsn(), query))

    await wait(is_invalid, "the demoted server's slot is invalid")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("consumer", "version", "old_slot"),
    [("kafka", "18", "invalid"), ("http", "15", "kept"), ("http", "18", "dropped")],
    indirect=["consumer"],
)
async def test_switchovers_back_and_forth_without_a_rebuild(
    open_shop, consumer, version, old_slot
):
    shop = await open_shop(consumer, version=version, **RESNAPSHOT)
    database = shop.database
    await database.add_standby()
    await needs_no_command(shop, database.switch_over)

    for _ in range(2):
        await database.demote()
        if old_slot == "invalid":
            await invalidate_demoted_slot(database)
        elif old_slot == "dropped":
            (command,) = manual.commands(manual.section("The demoted server's slot"))
            demoted = f"host={LOOPBACK} port={database.standby.port} user=relay"
            await shop.run(command.replace("host=db1", demoted))
        await needs_no_command(shop, database.switch_over)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("consumer", "source"),
    [("kafka", "slot"), ("http", "slot"), ("http", "polling")],
    indirect=["consumer"],
)
async def test_old_primary_that_comes_back_pages_but_stops_nothing(
    open_shop, consumer, source
):
    shop = await open_shop(consumer, CDC_SOURCE=source, **RESNAPSHOT)
    database = shop.database
    await database.add_standby()
    await needs_no_command(shop, database.switch_over)

    async with shop.incident(), database.former_primary_is_back():
        await shop.rolling_update()
        await shop.commits_events()
        await shop.delivers()
        await shop.pages("WalferrySplitBrain")
        (problem,) = (await (await shop.leader()).status())["problems"]
        assert f"{LOOPBACK}:{database.former.port}" in problem["remedy"]
        await asyncio.to_thread(database.former.stop)
