"""Postgres 14 omits the new rows of a partition that had rows before its ATTACH."""

import pytest

from tests.integration.recovery.test_recover import recover
from tests.integration.retention.attaching import INSERT, PARTITIONED, attach, load
from tests.relays.to_file import FileRelay
from tests.waiting import eventually

pytestmark = [pytest.mark.postgres, pytest.mark.matrix]


@pytest.fixture(params=["14"])
async def shop(request, source_of, tmp_path):
    source = await source_of(request.param)
    await source.execute(PARTITIONED)
    relay = FileRelay(source=source, path=tmp_path / "events")
    await relay.succeeds("init", "--yes")
    return relay


async def late_event(source):
    return await source.value(INSERT.format("outbox"))


async def attach_loaded(source):
    """Return the id of the attached row, and of an event that follows it."""
    loaded = await load(await source.open(), 2000)
    await source.execute(attach(2000))
    return loaded, await late_event(source)


async def is_stopped(relay):
    return "attached" in (await relay.get("/status"))[1]


@pytest.mark.parametrize("state", ["running", "stopped", "never started"])
async def test_relay_stops_and_a_recovery_delivers_the_later_events(shop, state):
    source = shop.source
    ids = [] if state == "never started" else await shop.run_once(1)
    if state != "running":
        loaded, later = await attach_loaded(source)
    async with shop.process() as relay:
        if state == "running":
            await relay.streaming()
            loaded, later = await attach_loaded(source)
        await eventually(lambda: is_stopped(relay), what="the relay stops")
        ids += [later, await late_event(source)]

        assert (await recover(shop, "--yes"))["cause"] == "attached"

        ids.append(await late_event(source))
        await shop.has(*ids)
    assert [one for one in shop.ids() if one != loaded] == ids


async def test_created_partition_and_one_attached_ahead_of_time_stop_nothing(shop):
    source = shop.source
    async with shop.process() as relay:
        await relay.streaming()
        await source.execute(
            "CREATE TABLE y2001 (LIKE outbox INCLUDING DEFAULTS);"
            "CREATE TABLE y2000 PARTITION OF outbox"
            " FOR VALUES FROM ('2000-01-01') TO ('2001-01-01')"
        )
        ids = [await late_event(source)]
        await source.execute(attach(2001))
        await eventually(lambda: shop.position().coverage.attachments)
        ids.append(await source.value(INSERT.format("outbox").replace("2000", "2001")))
        await shop.has(*ids)
        assert await relay.stop() == 0

    ids += await shop.run_once(1)
    assert shop.ids() == ids
