"""`cdc switch` changes the source during writes, with no loss and no duplicate."""

import re

import pytest

from tests.integration.sources.polling.relays import COPY, initialized, writers
from tests.servers.postgres import OUTBOX
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

IS_ACTIVE = "SELECT active FROM pg_replication_slots WHERE slot_name = %s"


async def test_round_trip_during_writes_publishes_each_event_once(source, tmp_path):
    await source.execute(OUTBOX)
    relay = await initialized(source, tmp_path, CDC_SOURCE="slot")
    async with writers(source.dsn) as written:
        for wanted in ("polling", "slot", "polling"):
            await written.grows()
            _, remedy = await relay.stops(CDC_SOURCE=wanted)
            assert remedy.endswith(f"cdc switch {wanted}")
            await relay.follow(remedy, CDC_SOURCE=wanted)
            await relay.follow(remedy)
            assert bool(await source.slot_row()) == (wanted == "slot")
            async with relay.process(CDC_SOURCE=wanted) as process:
                await process.streaming()
                await written.grows()
                await relay.has(*written.ids())
                assert await process.stop() == 0
    await relay.run_once(1)

    events = relay.events()
    assert {
        key: [e["id"] for e in events if e["key"] == key] for key in written
    } == written
    assert relay.positions_increase()


@pytest.mark.slow
async def test_row_that_polling_would_miss_is_published_and_pruned_once_a_slot_is_used(
    relay,
):
    """After ``cdc switch slot``, a row is inserted with an older row's ``txid``."""
    await relay.run_once(1)
    await relay.succeeds("switch", "slot", "--yes")
    slot = {"CDC_SOURCE": "slot"}
    async with relay.process(**slot):
        await relay.has(await relay.source.value(COPY))

        async def is_empty():
            await relay.succeeds("prune", "--keep", "0s", "--yes", **slot)
            return not await relay.source.value("SELECT count(*) FROM outbox")

        await eventually(is_empty)


@pytest.mark.slow
async def test_outage_alarm_outlasts_a_switch_until_it_is_accepted(source, tmp_path):
    await source.execute(OUTBOX)
    relay = await initialized(source, tmp_path, CDC_SOURCE="slot")
    async with relay.process(CDC_SOURCE="slot") as process:
        await relay.has(await source.insert_event())
        assert await process.stop() == 0

    async def is_released():
        return not await source.value(IS_ACTIVE, source.slot)

    await eventually(is_released)
    await source.execute("SELECT pg_drop_replication_slot(%s)", source.slot)
    await source.execute("TRUNCATE outbox")
    await relay.succeeds(
        "resnapshot", "--yes", CDC_SOURCE="slot", CDC_RETENTION__KEEP_S="1h"
    )
    await relay.succeeds("switch", "polling", "--force", "--yes")
    async with relay.process() as process:
        alarm = await process.logged(alarm="outage")
        assert await process.stop() == 0

    await relay.follow(alarm["remedy"])

    assert relay.position().losses.outage is None
    await relay.run_once(1)


@pytest.mark.slow
async def test_deleted_rows_alarm_outlasts_a_switch_until_it_is_accepted(relay):
    await relay.run_once(1)
    await relay.source.execute(
        "CREATE TABLE rebuilt (LIKE outbox INCLUDING ALL);"
        " DROP TABLE outbox; ALTER TABLE rebuilt RENAME TO outbox"
    )
    await relay.run_once(1)
    slot = {"CDC_SOURCE": "slot"}

    await relay.succeeds("switch", "slot", "--yes")

    assert "was dropped" in (await relay.cdc("status", **slot))[1]
    async with relay.process(**slot) as process:
        alarm = await process.logged(alarm="rows_deleted")
        assert await process.stop() == 0
    command = re.search("`(cdc recover.*?)`", alarm["remedy"])[1]
    assert "was dropped" in await relay.follow(command, **slot)
    assert "was dropped" not in (await relay.cdc("status", **slot))[1]
    assert "was dropped" not in await relay.follow(command, **slot)
    async with relay.process(**slot):
        await relay.has(await relay.source.insert_event())


async def test_slot_left_by_an_interrupted_switch_is_reported(relay):
    await relay.source.create_slot()
    async with relay.process() as process:
        alarm = await process.logged(alarm="inactive")
        assert await process.stop() == 0

    await relay.follow(alarm["remedy"])

    assert await relay.source.slot_row() is None


async def test_init_with_the_other_source_is_refused(relay):
    code, _, error = await relay.cdc("init", CDC_SOURCE="slot")

    assert code == 4
    assert "cdc switch slot" in error
    assert await relay.source.slot_row() is None
