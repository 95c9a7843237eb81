"""The rows that ATTACH PARTITION brings are kept until a replay publishes them."""

import asyncio

import pytest

from tests.integration.retention.attaching import (
    INSERT,
    PARTITIONED,
    ROWS,
    assert_kept_until_replayed,
    attach,
    create_load_and_attach,
    load,
    prune,
)
from tests.relays.to_file import FileRelay
from tests.servers.postgres import connect
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

IS_WAITING = "SELECT EXISTS (SELECT FROM pg_locks WHERE pid = %s AND NOT granted)"
WAITS_FOR_POLLS = """
SELECT EXISTS (SELECT FROM pg_locks JOIN pg_database d ON d.oid = database
                WHERE datname = current_database() AND NOT granted
                  AND relation = 'walferry_poll'::regclass)
"""


@pytest.fixture(params=["slot", "polling"])
async def new_relay(request, source_of, tmp_path):
    source = await source_of("18")
    await source.execute(PARTITIONED)
    path, overrides = tmp_path / "events.jsonl", {"CDC_SOURCE": request.param}
    return FileRelay(source=source, path=path, overrides=overrides)


@pytest.fixture
async def relay(new_relay):
    await new_relay.succeeds("init")
    return new_relay


async def test_rows_that_are_newer_than_the_attaching_transaction_are_kept(relay):
    await relay.run_once(1)
    async with await connect(relay.source.dsn) as migration, migration.transaction():
        await migration.execute("SELECT pg_current_xact_id()")
        row = await load(await relay.source.open(), 2000)
        await relay.run_once(1)
        await migration.execute(attach(2000))

    await assert_kept_until_replayed(relay, row)


@pytest.mark.parametrize("new_relay", ["slot"], indirect=True)
async def test_rows_that_are_loaded_in_a_savepoint_before_the_attach_are_kept(relay):
    await relay.run_once(1)
    async with await connect(relay.source.dsn) as migration, migration.transaction():
        async with migration.transaction():
            row = await load(migration, 2000)
        await migration.execute(attach(2000))

    await assert_kept_until_replayed(relay, row)


@pytest.mark.parametrize("new_relay", ["slot"], indirect=True)
async def test_rows_that_are_loaded_while_the_attach_waits_for_a_lock_are_kept(relay):
    source = relay.source
    await source.execute("CREATE TABLE rest PARTITION OF outbox DEFAULT")
    await relay.run_once(1)
    await load(await source.open(), 2000)
    async with await connect(source.dsn) as reader, await connect(source.dsn) as ddl:
        async with reader.transaction():
            await reader.execute("SELECT count(*) FROM outbox")
            attaching = asyncio.create_task(ddl.execute(attach(2000)))
            await eventually(lambda: source.value(IS_WAITING, ddl.info.backend_pid))
            row = await source.value(INSERT.format("y2000"))
        await attaching

    await assert_kept_until_replayed(relay, row)


@pytest.mark.slow
async def test_partition_that_is_attached_during_a_replay_stays_unproven(relay):
    source = relay.source
    async with await connect(source.dsn) as migration:
        row = await load(migration, 2000)
        await relay.run_once(1)
        async with migration.transaction():
            await migration.execute(attach(2000))
            await source.insert_event()
            await relay.succeeds("replay", "--unproven", "--yes")

    await assert_kept_until_replayed(relay, row)


@pytest.mark.parametrize("new_relay", ["polling"], indirect=True)
async def test_rows_attached_by_a_transaction_older_than_the_relay_are_kept(new_relay):
    relay, source = new_relay, new_relay.source
    async with await connect(source.dsn) as migration, migration.transaction():
        await migration.execute("SELECT pg_current_xact_id()")
        await source.execute("SELECT pg_current_xact_id()")
        await relay.succeeds("init")
        row = await load(await source.open(), 2000)
        await relay.run_once(1)
        await migration.execute(attach(2000))

    await assert_kept_until_replayed(relay, row)


@pytest.mark.slow
@pytest.mark.parametrize("new_relay", ["slot"], indirect=True)
@pytest.mark.parametrize(
    ("change", "was_seen"),
    [
        ("ALTER TABLE outbox DETACH PARTITION y2000", True),
        ("ALTER TABLE outbox DETACH PARTITION y2000", False),
        ("ALTER TABLE y2000 ALTER type SET STATISTICS 5", False),
    ],
)
async def test_attached_rows_are_kept_after_a_rolled_back_catalog_change(
    relay, change, was_seen
):
    """Like WAL replay, it erases the command ids that tell ATTACH from PARTITION OF."""
    await relay.run_once(1)
    row = await create_load_and_attach(relay.source, 2000)
    if was_seen:
        await relay.run_once(1)
    await relay.source.execute(f"BEGIN; {change}; ROLLBACK")

    await assert_kept_until_replayed(relay, row)


@pytest.mark.slow
@pytest.mark.parametrize("new_relay", ["slot"], indirect=True)
async def test_attached_rows_are_kept_after_a_rolled_back_alter_and_a_vacuum_freeze(
    relay,
):
    """The slot's ``catalog_xmin`` keeps VACUUM from clearing the change's ``xmax``."""
    source = relay.source
    await relay.run_once(1)
    row = await create_load_and_attach(source, 2000)
    await source.execute("BEGIN; ALTER TABLE y2000 ALTER id SET STATISTICS 5; ROLLBACK")
    await source.execute("VACUUM FREEZE pg_attribute")

    await assert_kept_until_replayed(relay, row)


@pytest.mark.slow
@pytest.mark.parametrize("new_relay", ["polling"], indirect=True)
async def test_rows_that_are_attached_during_the_first_snapshot_are_kept(new_relay):
    relay, source = new_relay, new_relay.source
    await relay.succeeds("init", CDC_SNAPSHOT="outbox")
    row = await load(await source.open(), 2000)
    async with await connect(source.dsn) as migration, migration.transaction():
        await migration.execute(attach(2000))
        await source.insert_event()
        # The relay records its first poll after the snapshot, and waits there.
        await migration.execute("LOCK TABLE walferry_poll IN SHARE MODE")
        running = asyncio.create_task(relay.run_once(0, CDC_SNAPSHOT="outbox"))
        await eventually(lambda: source.value(WAITS_FOR_POLLS))
    await running

    await assert_kept_until_replayed(relay, row)


async def test_rows_written_after_a_running_relay_saw_the_partition_are_pruned(relay):
    source = relay.source
    async with relay.process() as process:
        await process.streaming()
        await source.execute("CREATE TABLE y2000 (LIKE outbox INCLUDING DEFAULTS)")
        await source.execute(attach(2000))

        async def has_recorded_it():
            await relay.has(await source.insert_event())
            return relay.position().coverage.attachments

        await eventually(has_recorded_it)
        row = await source.value(INSERT.format("outbox"))
        await relay.has(row)
        assert await process.stop() == 0

    async def is_pruned():
        await relay.run_once(1)
        assert not (await prune(relay))["unproven"]
        return row not in await source.value(ROWS)

    await eventually(is_pruned)
