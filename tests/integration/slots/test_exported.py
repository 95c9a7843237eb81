"""A slot and its exported snapshot are created together or not at all."""

import asyncio
lazy from collections.abc import Awaitable, Callable

import pytest
from psycopg.conninfo import make_conninfo
from pydantic import SecretStr

from slots import catalog
from slots.catalog import Exported, change
from slots.state.failover import FAILOVER_SINCE
from tests.integration.slots.conftest import MAJORS
from tests.waiting import eventually
from walferry_base.errors import ServerRefused, ServerUnavailable, SlotNotReady
from walferry_base.postgres import Connection, Target, connect
lazy from tests.integration.slots.stage import Stage
lazy from tests.servers.proxy import Proxy

type StageOf = Callable[..., Awaitable[Stage]]

pytestmark = pytest.mark.postgres


async def line_of(stage: Stage) -> Connection:
    line = await connect(stage.target, replication=True)
    stage._stack.push_async_callback(line.close)
    return line


async def make(stage: Stage, line: Connection, timeout_s: float = 20) -> Exported:
    return await catalog.create_slot_with_snapshot(
        line, stage.admin, "orders", plugin="test_decoding", timeout_s=timeout_s
    )


async def seen_by(connection: Connection, snapshot_name: str) -> list[int]:
    await connection.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
    await connection.execute(f"SET TRANSACTION SNAPSHOT '{snapshot_name}'".encode())
    cursor = await connection.execute("SELECT i FROM public.t ORDER BY i")
    rows = [row[0] for row in await cursor.fetchall()]
    await connection.execute("COMMIT")
    return rows


async def sent_by_slot(stage: Stage) -> list[str]:
    cursor = await stage.admin.execute(
        "SELECT data FROM pg_catalog.pg_logical_slot_peek_changes('orders', NULL, NULL)"
        " WHERE data LIKE 'table%'"
    )
    return [row[0].rpartition(":")[2] for row in await cursor.fetchall()]


@pytest.mark.parametrize("major", MAJORS)
async def test_snapshot_and_stream_have_no_gap_or_overlap(
    stage_of: StageOf, major: str
) -> None:
    stage = await stage_of(major)
    line = await line_of(stage)
    await stage.admin.execute("INSERT INTO public.t VALUES (1), (2)")

    made = await make(stage, line)
    await stage.admin.execute("INSERT INTO public.t VALUES (3)")

    assert made.consistent_point == (await stage.slot("orders")).confirmed_flush_lsn
    assert await seen_by(await stage.session(), made.snapshot_name) == [1, 2]
    assert await sent_by_slot(stage) == ["3"]


async def test_timeout_lists_blockers_and_leaves_no_slot(
    stage: Stage,
) -> None:
    await stage.admin.execute("CREATE DATABASE other")
    writing = await stage.begin_write("other")
    preparing = await stage.begin_write()
    await preparing.execute("PREPARE TRANSACTION 'left open'")
    stage._writing.remove(preparing)
    line = await line_of(stage)

    with pytest.raises(SlotNotReady, match=r"slot orders .* within 0\.5 s") as raised:
        await make(stage, line, timeout_s=0.5)

    assert f"pid {writing.info.backend_pid} " in raised.value.hint
    assert "database other" in raised.value.hint
    assert "prepared transaction 'left open'" in raised.value.hint
    assert await catalog.get_slot(stage.admin, "orders") is None

    await stage.end_writes()
    await stage.admin.execute("ROLLBACK PREPARED 'left open'")
    made = await make(stage, line)
    assert await seen_by(await stage.session(), made.snapshot_name) == []


async def test_transaction_begun_during_the_wait_is_not_listed(
    stage: Stage,
) -> None:
    old = await stage.begin_write()
    line = await line_of(stage)

    async def waits() -> bool:
        slot = await catalog.get_slot(stage.admin, "orders")
        return slot is not None and slot.is_being_created

    making = asyncio.create_task(make(stage, line, timeout_s=3))
    await eventually(waits, what="the creation waits")
    has_waited = asyncio.get_running_loop().time() + 1.0
    await eventually(
        lambda: asyncio.get_running_loop().time() > has_waited,
        what="it has waited for longer than a reading takes",
    )
    new = await stage.begin_write()
    with pytest.raises(SlotNotReady) as raised:
        await making

    assert f"pid {old.info.backend_pid} " in raised.value.hint
    assert f"pid {new.info.backend_pid} " not in raised.value.hint


async def test_cancellation_leaves_no_slot(stage: Stage) -> None:
    await stage.begin_write()
    line = await line_of(stage)

    async def waits() -> bool:
        slot = await catalog.get_slot(stage.admin, "orders")
        return slot is not None and slot.is_being_created

    making = asyncio.create_task(make(stage, line))
    await eventually(waits, what="the creation waits")
    making.cancel()
    with pytest.raises(asyncio.CancelledError):
        await making

    assert await catalog.get_slot(stage.admin, "orders") is None


async def test_lost_connection_raises_slot_error(stage: Stage) -> None:
    await stage.begin_write()
    line = await line_of(stage)

    async def terminated() -> bool:
        slot = await catalog.get_slot(stage.admin, "orders")
        if slot is None:
            return False
        await change.terminate_consumer(stage.admin, slot)
        return True

    making = asyncio.create_task(make(stage, line))
    await eventually(terminated, what="the walsender is ended")
    with pytest.raises(ServerUnavailable, match="terminating connection"):
        await making


async def test_duplicate_name_is_rejected_and_existing_slot_kept(stage: Stage) -> None:
    await catalog.create_slot(stage.admin, "orders")
    line = await line_of(stage)

    with pytest.raises(ServerRefused, match=r"orders.* already exists"):
        await make(stage, line)

    assert (await stage.slot("orders")).plugin == "pgoutput"


async def test_failover_requires_postgres_17(stage: Stage) -> None:
    line = await line_of(stage)

    async def making() -> Exported:
        return await catalog.create_slot_with_snapshot(
            line, stage.admin, "a", plugin="pgoutput", failover=True, timeout_s=20
        )

    if stage.admin.info.server_version < 170000:
        with pytest.raises(ServerRefused, match="17 or later"):
            await making()
        assert await catalog.get_slot(stage.admin, "a") is None
    else:
        await making()
        assert (await stage.slot("a")).failover


@pytest.mark.parametrize("failover", [False, None], ids=["creating", "choosing_flag"])
async def test_creation_ends_despite_unresponsive_server(
    stage: Stage,
    failover,
    proxy: Callable[..., Awaitable[Proxy]],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("slots.catalog.export._ANSWER_LIMIT_S", 0.5)
    await stage.begin_write()
    through = await proxy("127.0.0.1", stage.server.port)
    dsn = make_conninfo(stage.target.dsn.get_secret_value(), port=through.port)
    line = await connect(Target(dsn=SecretStr(dsn)), replication=True)
    connection = await connect(Target(dsn=SecretStr(dsn)))
    is_used = failover is False or connection.info.server_version < FAILOVER_SINCE
    through.stall()

    async with asyncio.timeout(10):
        with pytest.raises(ServerUnavailable, match="no answer within"):
            await catalog.create_slot_with_snapshot(
                line,
                connection,
                "orders",
                plugin="pgoutput",
                failover=failover,
                timeout_s=0.5,
            )

    assert connection.closed
    assert line.closed or not is_used
    await line.close()
