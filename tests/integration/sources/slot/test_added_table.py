"""A table is added while the relay runs with its old settings."""

import pytest

from tests.relays.to_file import FileRelay
from tests.servers.postgres import connect
from tests.waiting import eventually

BOTH = {"CDC_OUTBOX__TABLES": "public.outbox,public.tenant"}
CREATE = "CREATE TABLE tenant (LIKE outbox INCLUDING ALL)"
INSERT = (
    "INSERT INTO tenant (aggregatetype, aggregateid, type)"
    " VALUES ('tenant', '1', 'Placed') RETURNING id::text"
)


@pytest.fixture
async def shop(source, tmp_path):
    relay = FileRelay(source=source, path=tmp_path / "events")
    assert (await relay.cdc("init"))[0] == 0
    await relay.run_once(0)
    return relay


async def insert(shop):
    return await shop.source.value(INSERT)


async def restart_with_both(shop):
    """Return the new table's published ids, and the warnings about it."""
    async with shop.process(**BOTH) as relay:
        await relay.streaming()
        await shop.has(await shop.source.insert_event())
        assert await relay.stop() == 0
    return (
        [one["id"] for one in shop.events() if one["topic"].endswith("tenant")],
        [one["reason"] for one in relay.log if one["event"] == "rows_not_in_stream"],
    )


async def test_rows_since_init_arrive_once_and_in_order(shop):
    async with shop.process() as relay:
        await relay.streaming()
        _, out, _ = await shop.cdc("init", **BOTH)
        passed = await insert(shop)
        await shop.cdc("init", **BOTH)  # must not move the table's starting point
        await shop.source.insert_event()
        await eventually(lambda: shop.position().last_transaction)
        assert await relay.stop() == 0
    in_backlog = await insert(shop)

    assert await restart_with_both(shop) == ([passed, in_backlog], [])
    assert "restart the relay to publish the new rows of public.tenant" in out
    assert [one.gaps for one in shop.position().coverage.covered] == [(), ()]


async def test_first_rows_of_overlapping_transactions_arrive_once(shop):
    await shop.source.execute(CREATE)
    await shop.succeeds("init", **BOTH)
    async with await connect(shop.source.dsn) as slow, slow.transaction():
        last = (await (await slow.execute(INSERT)).fetchone())["id"]
        first = await insert(shop)

    assert await restart_with_both(shop) == ([first, last], [])


async def test_rows_before_init_are_reported_and_not_published(shop):
    await shop.source.execute(CREATE)
    await insert(shop)
    await shop.cdc("init", **BOTH)
    passed = await insert(shop)
    await shop.run_once()

    ids, (warning,) = await restart_with_both(shop)

    assert ids == [passed]
    assert "table public.tenant is new" in warning


async def test_table_readded_without_init_is_reported(shop):
    await shop.cdc("init", **BOTH)
    await shop.run_once(**BOTH)
    passed = await insert(shop)
    await shop.run_once()

    ids, (warning,) = await restart_with_both(shop)

    assert ids == []
    assert "table public.tenant is new" in warning
    await shop.cdc("replay", "--unproven", "--yes", **BOTH)
    assert shop.ids()[-1] == passed


@pytest.mark.parametrize("source", [("18", "pgoutput")], ids=["pg18"], indirect=True)
@pytest.mark.parametrize("command", ["init", "run"])
async def test_open_row_from_before_the_table_was_published_is_not_lost(shop, command):
    """The writer has the newest xid, which a snapshot's xmax does not cover."""
    source = shop.source
    await source.execute(CREATE)
    async with await connect(source.dsn) as admin, await connect(source.dsn) as writer:
        await admin.execute("BEGIN; ALTER PUBLICATION walferry ADD TABLE tenant")
        await writer.execute("BEGIN")
        event_id = (await (await writer.execute(INSERT)).fetchone())["id"]
        await admin.execute("COMMIT")
        if command == "init":
            await shop.succeeds("init", **BOTH)
        else:
            await shop.run_once(0, **BOTH)
        await writer.execute("COMMIT")

    await restart_with_both(shop)
    await shop.succeeds("replay", "--unproven", "--yes", **BOTH)

    assert event_id in shop.ids()
