"""Maintenance by a DBA or a failover manager is not mistaken for something else."""

import asyncio
import json

import pytest

from tests.relays.to_file import FileRelay

pytestmark = pytest.mark.postgres


@pytest.fixture(params=["19"])
async def shop_on_19(request, source_of, tmp_path):
    source = await source_of(request.param, "pgoutput")
    await source.execute("CREATE PUBLICATION everything FOR ALL TABLES")
    overrides = {"CDC_SLOT__PUBLICATION": "everything"}
    return FileRelay(source=source, path=tmp_path / "events", overrides=overrides)


@pytest.mark.matrix
@pytest.mark.parametrize("kind", ["slot", "polling"])
async def test_concurrent_repack_under_traffic_stops_nothing(shop_on_19, kind):
    shop, source = shop_on_19, shop_on_19.source
    shop.overrides["CDC_SOURCE"] = kind
    await shop.succeeds("init", "--yes")

    async with shop.process() as relay, await source.open() as dba:
        await relay.streaming()
        written = [await source.insert_event()]
        repack = asyncio.create_task(dba.execute("REPACK (CONCURRENTLY) outbox"))
        while not repack.done():
            written.append(await source.insert_event())
        await repack
        written.append(await source.insert_event())
        await shop.has(*written)
        assert await relay.stop() == 0
    await source.execute("REPACK (CONCURRENTLY) outbox")
    written += await shop.run_once(1)

    assert shop.ids() == written
    assert not shop.position().losses.listed
    assert json.loads(await shop.succeeds("audit", "--json"))["violations"] == 0


@pytest.mark.matrix
async def test_unlogged_period_is_still_noticed_where_repacking_is_possible(shop_on_19):
    shop = shop_on_19
    await shop.succeeds("init", "--yes")
    await shop.run_once(1)

    await shop.source.execute("ALTER TABLE outbox SET UNLOGGED")
    await shop.source.insert_event()
    await shop.source.execute("ALTER TABLE outbox SET LOGGED")

    assert "SET UNLOGGED" in await shop.refuses()


async def test_slot_that_was_recreated_beyond_the_wal_limit_names_that_limit(
    private_postgres, source_of, tmp_path
):
    """Patroni drops a permanent slot that is invalid, and creates it again."""
    settings = {"max_slot_wal_keep_size": "8MB"}
    server = private_postgres("18", settings=settings, wal_segment_mb=1)
    source = await source_of("18", server=server)
    shop = FileRelay(source=source, path=tmp_path / "events")
    await shop.succeeds("init", "--yes")
    written = [*await shop.run_once(1), await source.insert_event()]
    await source.execute(
        "SELECT pg_logical_emit_message(false, 'filler', repeat('x', 12000000))"
    )
    await source.execute("CHECKPOINT")
    assert (await source.slot_row())["wal_status"] == "lost"
    await source.drop_slot()
    await source.create_slot()

    reason, remedy = await shop.stops()
    await shop.follow(remedy.partition(";")[0])

    assert "raise max_slot_wal_keep_size" in reason
    assert shop.ids() == written
