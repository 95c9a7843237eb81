"""On a real server, each cause of WAL retention is reported with the right alarm."""

import asyncio
lazy from collections.abc import Awaitable, Callable

import pytest

from slots import catalog
from slots.state import Level
from tests.waiting import eventually
from walferry_base.errors import SlotNotReady
from walferry_base.units import MB
lazy from tests.integration.slots.stage import Command, Stage

pytestmark = pytest.mark.postgres


async def test_stuck_consumer_is_reported(stage: Stage, slots: Command) -> None:
    await catalog.create_slot(stage.admin, "orders")
    await stage.consumer("orders")
    async with stage.watch(no_progress="1s:1h") as watched:
        assert await watched.up() == {}

        await stage.write(21)

        async def is_stuck() -> bool:
            return await watched.up() == {"no_progress": Level.WARNING}

        await eventually(is_stuck)

    cause = (await slots.why(stage.target, "orders"))["consumer"]
    assert cause["held_bytes"] >= 20 * MB
    assert "application sleepy" in cause["text"]
    assert "from 127.0.0.1" in cause["text"]
    assert "pid " in cause["text"]
    assert "check the consumer's log" in cause["remedy"]


@pytest.mark.parametrize("database", ["postgres", "other"])
async def test_long_write_transaction_in_any_database_is_reported(
    stage: Stage, slots: Command, database: str
) -> None:
    await stage.admin.execute("CREATE DATABASE other")
    await catalog.create_slot(stage.admin, "orders")
    session = await stage.begin_write(database)
    async with stage.watch(transaction_gap="5MB", transaction_age="1s") as watched:
        assert await watched.up() == {}
        await stage.admin.execute("CHECKPOINT")  # shows that the transaction came first
        await stage.write(9)
        await stage.confirm_all("orders")

        async def both() -> bool:
            expected = {
                "transaction_gap": Level.WARNING,
                "transaction_age": Level.WARNING,
            }
            return await watched.up() == expected

        await eventually(both)

    cause = (await slots.why(stage.target, "orders"))["transaction"]
    assert cause["held_bytes"] >= 8 * MB
    assert f"pid {session.info.backend_pid} " in cause["text"]
    assert f"database {database}" in cause["text"]
    assert "idle in transaction" in cause["text"]
    assert f"pg_terminate_backend({session.info.backend_pid})" in cause["remedy"]


@pytest.mark.parametrize("role", ["postgres", "plain"])
@pytest.mark.parametrize("has_checkpoint", [False, True])
async def test_transaction_that_began_after_the_retained_wal_is_not_blamed(
    stage: Stage, slots: Command, role: str, *, has_checkpoint: bool
) -> None:
    await stage.admin.execute("CREATE ROLE plain LOGIN")
    await catalog.create_slot(stage.admin, "orders")
    await stage.begin_write()
    await stage.write(4)
    await stage.confirm_all("orders")
    await stage.end_writes()
    if has_checkpoint:
        await stage.admin.execute("CHECKPOINT")
    await stage.begin_write()

    causes = await slots.why(stage.as_role(role), "orders")

    assert causes["ended_transaction"]["held_bytes"] >= 2 * MB
    assert "pg_terminate_backend" not in slots.out
    assert not (has_checkpoint and "transaction" in causes)


async def test_prepared_transaction_is_reported_with_its_remedy(
    stage: Stage, slots: Command
) -> None:
    await catalog.create_slot(stage.admin, "orders")
    session = await stage.begin_write()
    await session.execute("PREPARE TRANSACTION 'left behind'")
    await stage.write(8)
    await stage.confirm_all("orders")

    async def named() -> bool:
        return "prepared_transaction" in await slots.why(stage.target, "orders")

    await eventually(named)
    cause = (await slots.why(stage.target, "orders"))["prepared_transaction"]
    assert "'left behind'" in cause["text"]
    assert "ROLLBACK PREPARED 'left behind' in database postgres" in cause["remedy"]


async def test_read_only_transaction_retains_no_wal(
    stage: Stage, slots: Command
) -> None:
    await catalog.create_slot(stage.admin, "orders")
    reader = await stage.session()
    await reader.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
    await reader.execute("SELECT * FROM public.t")
    await stage.write(8)
    await stage.admin.execute("CHECKPOINT")
    await stage.confirm_all("orders")

    document = await slots.json(stage.target, "why", "orders")

    assert document["blockers"] == []
    assert document["slot"]["retained_bytes"] < 1 * MB
    assert document["slot"]["transaction_gap_bytes"] < 1 * MB


async def test_inactive_slot_is_reported_with_its_idle_time(
    stage: Stage, slots: Command
) -> None:
    await catalog.create_slot(stage.admin, "orders")
    await stage.write(9)
    async with stage.watch(inactive="1s:1h") as watched:

        async def is_inactive() -> bool:
            return await watched.up() == {"inactive": Level.WARNING}

        await eventually(is_inactive)

    cause = (await slots.why(stage.target, "orders"))["inactive"]
    assert cause["held_bytes"] >= 8 * MB
    knows = stage.server.version == "18"
    assert ("no consumer connected since 2" in cause["text"]) is knows
    assert ("Postgres 17 and later report since when" in cause["text"]) is not knows
    assert "slots drop orders" in cause["remedy"]


async def test_unavailable_standby_is_reported(
    stage_of: Callable[..., Awaitable[Stage]], slots: Command
) -> None:
    stage = await stage_of("18", synchronized_standby_slots="standby_1")
    await catalog.create_slot(stage.admin, "standby_1", plugin=None)
    await catalog.create_slot(stage.admin, "orders", failover=True)
    await stage.consumer("orders")
    async with stage.watch("orders", no_progress="1s:1h") as watched:
        await watched.up()
        await stage.write(21)

        async def is_stuck() -> bool:
            return await watched.up() == {"no_progress": Level.WARNING}

        await eventually(is_stuck)

    causes = await slots.why(stage.target, "orders")
    assert "consumer" not in causes
    assert "slot standby_1 is inactive since 2" in causes["standby"]["text"]
    assert "synchronized_standby_slots" in causes["standby"]["remedy"]


async def test_slot_being_created_lists_its_blockers(
    stage: Stage, slots: Command
) -> None:
    session = await stage.begin_write()
    with pytest.raises(SlotNotReady, match="within 1 s"):
        await catalog.create_slot(await stage.session(), "orders", timeout_s=1)
    assert await catalog.get_slot(stage.admin, "orders") is None
    assert not session.closed

    async def is_there() -> bool:
        return await catalog.get_slot(stage.admin, "orders") is not None

    maker = await stage.session()
    async with asyncio.TaskGroup() as group:
        group.create_task(catalog.create_slot(maker, "orders", timeout_s=60))
        await eventually(is_there)
        causes = await slots.why(stage.target, "orders")
        await stage.end_writes()

    assert "still being created" in causes["creation"]["text"]


async def test_names_in_another_encoding_are_tolerated(
    stage: Stage,
) -> None:
    """Shared catalogs store a name in the encoding of the database that created it."""
    await stage.admin.execute(
        "CREATE DATABASE other ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0"
    )
    session = await stage.begin_write("other")
    await session.execute("PREPARE TRANSACTION 'für'")
    try:
        (blocker,) = (await catalog.read(stage.admin)).blockers
        names = await stage.admin.rows("SELECT gid FROM pg_catalog.pg_prepared_xacts")
    finally:
        await session.execute("ROLLBACK PREPARED 'für'")

    assert blocker.gid == "f\ufffdr"
    assert names == [("f\ufffdr",)]
