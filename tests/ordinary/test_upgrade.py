"""A major upgrade needs one command, which runs beside the relays."""

import pytest

pytestmark = [
    pytest.mark.postgres,
    pytest.mark.kafka,
    pytest.mark.slow,
    pytest.mark.timeout(900),
]

RECOVER = ["cdc recover --yes"]
# pg_upgrade takes its real time, so the alerts get more of theirs.
UPGRADING = {
    "speedup": 3,
    "CDC_RETENTION__KEEP_S": "15",
    "CDC_ON_SLOT_LOSS": "resnapshot",
}


@pytest.mark.parametrize(
    ("consumer", "source", "version", "keeps_slot"),
    [
        ("kafka", "slot", "16", False),
        ("kafka", "slot", "17", True),
        ("http", "slot", "16", False),
        ("kafka", "polling", "17", False),
    ],
    indirect=["consumer"],
)
async def test_pg_upgrade(open_shop, consumer, source, version, keeps_slot):
    shop = await open_shop(consumer, version=version, CDC_SOURCE=source, **UPGRADING)
    database = shop.database
    new = await database.prepare_upgrade()
    await shop.expire_topic()

    async def upgrade():
        await database.pg_upgrade(new)
        slots = await database.sql("SELECT slot_name FROM pg_replication_slots")
        assert ("walferry" in slots) == keeps_slot
        await shop.commits_events()  # the application is quicker than the operator

    async with shop.routine():
        assert await shop.follow("Major upgrade", upgrade) == RECOVER


@pytest.mark.parametrize(
    ("consumer", "source"),
    [("kafka", "slot"), ("http", "slot"), ("kafka", "polling")],
    indirect=["consumer"],
)
async def test_blue_green_switch(open_shop, consumer, source):
    shop = await open_shop(consumer, version="17", CDC_SOURCE=source, **UPGRADING)
    green = await shop.database.prepare_green()
    # The initial copy is one transaction, which in practice is long past by the switch.
    await shop.commits_events(150)
    await shop.expire_topic()

    async def stop_writes():
        await shop.database.finish_copy(green)

    async def switch():
        await shop.database.switch_to(green)
        await shop.commits_events()

    async with shop.routine():
        assert await shop.follow("Blue/green switch", stop_writes, switch) == RECOVER


@pytest.mark.parametrize("consumer", ["http"], indirect=True)
async def test_pg_upgrade_that_the_slot_would_block(open_shop, consumer):
    """A position in the database is itself a change that the slot has not confirmed."""
    shop = await open_shop(consumer, version="17", **UPGRADING)
    new = await shop.database.prepare_upgrade()
    await shop.expire_topic()

    async def stop_relays():
        for relay in shop.relays.values():
            assert await relay.stop() == 0

    async def upgrade():
        await shop.database.pg_upgrade(new)
        await shop.start_relays()

    async with shop.routine():
        await shop.follow("If the slot blocks the upgrade", stop_relays, upgrade)
