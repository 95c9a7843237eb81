"""wal2json omits rows written under another table name: the relay names that gap."""

import pytest

from tests.relays.to_file import FileRelay

pytestmark = pytest.mark.postgres


@pytest.fixture
async def shop(source_of, tmp_path):
    relay = FileRelay(
        source=await source_of("15", "wal2json"), path=tmp_path / "events"
    )
    assert (await relay.cdc("init"))[0] == 0
    return relay


async def insert(shop, table):
    return await shop.source.value(
        f"INSERT INTO {table} (aggregatetype, aggregateid, type)"
        " VALUES ('order', '1', 'Placed') RETURNING id::text"
    )


@pytest.mark.parametrize(
    ("statement", "table"),
    [
        ("ALTER TABLE outbox RENAME TO events", "public.events"),
        ("CREATE SCHEMA shop; ALTER TABLE outbox SET SCHEMA shop", "shop.outbox"),
        ("ALTER SCHEMA public RENAME TO shop; CREATE SCHEMA public", "shop.outbox"),
    ],
)
async def test_backlog_under_the_old_name_is_recovered(shop, statement, table):
    ids = [*await shop.run_once(), await insert(shop, "outbox")]
    await shop.source.execute(statement)
    ids.append(await insert(shop, table))

    stderr = await shop.refuses(CDC_OUTBOX__TABLES=table)
    code, _, err = await shop.cdc("resnapshot", "--yes", CDC_OUTBOX__TABLES=table)

    assert f"name of table {table} (was public.outbox)" in stderr
    assert code == 0, err
    await shop.run_once(0, CDC_OUTBOX__TABLES=table)
    assert shop.ids() == ids


@pytest.mark.slow
async def test_rename_that_is_reverted_after_the_relay_stopped_is_recovered(shop):
    async with shop.process(with_http=False) as relay:
        await relay.logged(state="streaming")
        await shop.source.execute("ALTER TABLE outbox RENAME TO events")
        missed = await insert(shop, "events")
        assert await relay.exited() == 3
    await shop.source.execute("ALTER TABLE events RENAME TO outbox")

    assert "name of table public.outbox: changed" in await shop.refuses()
    assert (await shop.cdc("resnapshot", "--yes"))[0] == 0
    assert shop.ids() == [missed]


async def test_rename_before_the_first_start_is_reported(shop):
    await insert(shop, "outbox")
    await shop.source.execute("ALTER TABLE outbox RENAME TO events")

    async with shop.process(CDC_OUTBOX__TABLES="public.events") as relay:
        warning = await relay.logged(event="rows_not_in_stream")

    assert "(was public.outbox)" in warning["reason"]


async def test_other_migrations_are_not_mistaken_for_a_rename(shop):
    before = await shop.run_once()
    for statement in (
        "GRANT SELECT ON outbox TO PUBLIC",
        "ALTER TABLE outbox ADD note text, ALTER type TYPE varchar(99)",
        "ALTER TABLE outbox OWNER TO pg_monitor",
        "VACUUM FULL outbox, pg_type",
        "TRUNCATE outbox",
    ):
        await shop.source.execute(statement)
        before += await shop.run_once(1)

    assert shop.ids() == before
