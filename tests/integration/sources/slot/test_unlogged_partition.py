"""Rows that a partition gets while it is UNLOGGED are recovered, and never pruned."""

import pytest

from tests.relays.to_file import FileRelay

pytestmark = pytest.mark.postgres

TABLE = """
CREATE TABLE outbox (
    id uuid NOT NULL DEFAULT gen_random_uuid(), aggregatetype text NOT NULL,
    aggregateid text, type text, payload jsonb, headers jsonb,
    created_at timestamptz NOT NULL DEFAULT now()
) PARTITION BY LIST (aggregatetype);
CREATE TABLE orders PARTITION OF outbox FOR VALUES IN ('order')
"""
NEW_BRANCH = """
CREATE TABLE branch PARTITION OF outbox FOR VALUES IN ('bulk')
    PARTITION BY LIST (aggregateid);
CREATE TABLE bulks PARTITION OF branch DEFAULT
"""
SLOW, MATRIX = pytest.mark.slow, pytest.mark.matrix


@pytest.fixture
async def shop(source_of, tmp_path, server):
    source = await source_of(*server)
    await source.execute(TABLE)
    shop = FileRelay(source=source, path=tmp_path / "events")
    await shop.succeeds("init", "--yes")
    await shop.run_once(1)
    return shop


async def assert_is_kept_and_recovered(shop, missed):
    assert "SET UNLOGGED" in await shop.refuses()
    await shop.cdc("prune", "--keep", "0s", "--yes")
    await shop.succeeds("recover", "--yes")
    await shop.run_once(1)
    assert shop.ids().count(missed) == 1
    assert len(shop.ids()) == len(set(shop.ids()))


@pytest.mark.parametrize(
    ("server", "about"),
    [
        (("18", "pgoutput"), "order"),
        pytest.param(("15", "wal2json"), "bulk", marks=SLOW),
        pytest.param(("14", "pgoutput"), "order", marks=MATRIX),
    ],
)
async def test_while_the_relay_is_stopped(shop, about):
    source = shop.source
    await source.execute(NEW_BRANCH)
    await source.execute(f"ALTER TABLE {about}s SET UNLOGGED")
    missed = await source.insert_event(about)
    await source.execute(f"ALTER TABLE {about}s SET LOGGED")

    await assert_is_kept_and_recovered(shop, missed)


@SLOW
@pytest.mark.parametrize("server", [("18", "pgoutput")])
async def test_while_the_relay_runs(shop):
    async with shop.process(with_http=False) as relay:
        await shop.has(await shop.source.insert_event())
        await shop.source.execute("ALTER TABLE orders SET UNLOGGED")
        missed = await shop.source.insert_event()
        assert await relay.exited() == 3
    await shop.source.execute("ALTER TABLE orders SET LOGGED")

    await assert_is_kept_and_recovered(shop, missed)


@pytest.mark.parametrize(
    "server",
    [
        ("18", "pgoutput"),
        pytest.param(("15", "wal2json"), marks=SLOW),
        pytest.param(("19", "pgoutput"), marks=MATRIX),
    ],
)
async def test_partition_maintenance_stops_nothing(shop):
    for statement in (
        NEW_BRANCH,
        "VACUUM FULL outbox",
        "TRUNCATE bulks",
        "ALTER TABLE orders RENAME TO sales",
        "DROP TABLE sales",
        "CREATE TABLE orders PARTITION OF outbox FOR VALUES IN ('order')",
        "CREATE UNLOGGED TABLE loaded (LIKE outbox)",
        "ALTER TABLE loaded SET LOGGED",
        "ALTER TABLE outbox ATTACH PARTITION loaded FOR VALUES IN ('loaded')",
    ):
        await shop.source.execute(statement)
    await shop.run_once(1)
    await shop.source.execute("ALTER TABLE outbox ALTER type TYPE varchar(99)")
    await shop.run_once(1)

    assert len(shop.ids()) == 3
