"""``cdc recover`` keeps a slot only on evidence that Postgres can read it."""

import asyncio
import json
import re
import subprocess
from contextlib import AsyncExitStack
from datetime import datetime
from pathlib import Path

import pytest
from pydantic import SecretStr

from tests.relays.to_file import FileRelay
from tests.waiting import eventually
from walferry_base.postgres import Target, connect

pytestmark = pytest.mark.postgres


@pytest.fixture
def shop_on(source_of, tmp_path):
    async def make(major, server=None):
        source = await source_of(major, server=server)
        relay = FileRelay(source=source, path=tmp_path / "events")
        await relay.succeeds("init", "--yes")
        await relay.run_once()
        return relay

    return make


async def plan_of(shop, *options):
    return json.loads(await shop.succeeds("recover", "--dry-run", "--json", *options))


async def lose_a_wal_file(source):
    """Commit an event, delete the WAL file that has it, and return the event's id."""
    await source.execute("SELECT pg_switch_wal()")
    event = await source.insert_event()
    name = await source.value("SELECT pg_walfile_name(pg_switch_wal() - 1)")
    await source.execute("CHECKPOINT")
    (source.server.data_dir / "pg_wal" / name).unlink()
    return event


@pytest.mark.parametrize("major", [pytest.param("15", marks=pytest.mark.slow), "18"])
async def test_slot_is_replaced_after_a_restore_over_the_database(
    shop_on, tmp_path, major
):
    shop = await shop_on(major)
    published, source, dump = shop.ids(), shop.source, tmp_path / "dump"
    query = "SELECT setting FROM pg_config WHERE name = 'BINDIR'"
    programs = Path(await source.value(query))
    for command in (
        [programs / "pg_dump", "-Fc", "-f", dump, source.dsn],
        [programs / "pg_restore", "--clean", "-d", source.dsn, dump],
    ):
        await asyncio.to_thread(subprocess.run, command, check=True, timeout=60)
    missed = await source.insert_event()

    done = json.loads(await shop.succeeds("recover", "--yes", "--json"))

    assert (done["cause"], done["steps"]) == ("unreadable", ["resnapshot"])
    later = await shop.run_once()
    assert shop.ids() == [*published, missed, *later]


async def test_relay_without_a_wal_file_names_the_command_that_helps(
    shop_on, private_postgres
):
    shop = await shop_on("18", private_postgres("18"))
    published, missed = shop.ids(), await lose_a_wal_file(shop.source)
    deleted = await shop.source.insert_event()
    await shop.source.execute("DELETE FROM outbox WHERE id::text = %s", deleted)
    stuck_at = await shop.source.value("SELECT now()")

    async def status_names_the_command():
        return "cdc recover" in (await shop.cdc("status"))[1]

    async with shop.process() as relay:
        stuck = await relay.logged(60, event="stuck")
        await eventually(status_names_the_command, 60)
        out = await shop.follow(stuck["remedy"])
        later = await shop.source.insert_event()
        await shop.has(later)
    assert shop.ids() == [*published, missed, later]
    # Every retry has stored the position again, but the gap began before them.
    (since,) = re.findall(r"between ([-\d]+ [:\d]+) UTC", out)
    assert datetime.fromisoformat(since + "Z") <= stuck_at


@pytest.mark.slow
async def test_slot_is_kept_although_an_uncommitted_change_cannot_be_decoded(shop_on):
    shop = await shop_on("18")
    source = shop.source
    await source.execute(
        f"ALTER DATABASE {source.database} SET logical_decoding_work_mem = '64kB'"
    )

    async with await source.open() as job:
        await job.execute(
            f"BEGIN; DROP PUBLICATION {source.publication};"
            " INSERT INTO outbox (aggregatetype, aggregateid, type, payload)"
            " SELECT 'order', n, 'created', to_jsonb(repeat('x', 1000))"
            " FROM generate_series(1, 200) n"
        )
        await source.insert_event()
        plan = await plan_of(shop)
        await job.execute("ROLLBACK")

    assert (plan["steps"], plan["unknown"]) == ([], [])


@pytest.mark.slow
async def test_skipping_gets_past_a_missing_wal_file_without_a_spare_slot(
    shop_on, private_postgres
):
    server = private_postgres("18", settings={"max_replication_slots": "1"})
    shop = await shop_on("18", server)
    published, left_at = shop.ids(), await shop.slot_at()
    await lose_a_wal_file(shop.source)

    assert (await plan_of(shop))["cause"] == "unreadable"
    assert await shop.slot_at() == left_at
    await shop.succeeds("recover", "--skip-missing", "--yes")

    later = await shop.run_once()
    assert shop.ids() == [*published, *later]


async def test_trial_leaves_a_readable_slot_as_it_is_or_admits_that_it_cannot_tell(
    shop_on, private_postgres
):
    server = private_postgres("18", settings={"max_replication_slots": "1"})
    shop = await shop_on("18", server)
    source, left_at = shop.source, await shop.slot_at()
    await source.insert_event()

    plan = await plan_of(shop)
    assert (plan["steps"], plan["unknown"]) == ([], [])
    await source.slot_at_rest()
    assert await shop.slot_at() == left_at

    async with AsyncExitStack() as stack:
        silent = await connect(Target(dsn=SecretStr(source.dsn)), replication=True)
        stack.push_async_callback(silent.close)
        await silent.execute(
            f"START_REPLICATION SLOT {source.slot} LOGICAL 0/0"
            " (proto_version '1', publication_names 'walferry')".encode()
        )
        out = await shop.succeeds("recover", "--yes", "--wait", "1s")
    assert "Nothing to recover" not in out
    assert "whether the slot can be read" in out


async def test_leader_that_advances_is_evidence(shop_on, private_postgres):
    server = private_postgres("18", settings={"max_replication_slots": "1"})
    shop = await shop_on("18", server)

    async with shop.process() as relay:
        await relay.streaming()
        planning = asyncio.create_task(plan_of(shop))

        async def is_planned():
            await shop.source.insert_event()
            return planning.done()

        await eventually(is_planned, 90)

    assert (planning.result()["steps"], planning.result()["unknown"]) == ([], [])


async def test_trial_ends_while_events_keep_arriving(shop_on):
    shop = await shop_on("18")
    source, is_over = shop.source, asyncio.Event()

    async def write():
        while not is_over.is_set():
            await source.insert_event()
            await source.execute("SELECT pg_sleep(0.02)")

    async with asyncio.TaskGroup() as group:
        group.create_task(write())
        plans = [await plan_of(shop, "--wait", "5s") for _ in range(3)]
        is_over.set()

    assert [plan["unknown"] for plan in plans] == [[]] * 3
