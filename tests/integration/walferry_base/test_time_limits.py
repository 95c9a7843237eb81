"""Every statement has a timeout, on the server and in the client."""

import asyncio
import gc
import select
from typing import Any
lazy from collections.abc import AsyncIterator, Awaitable, Callable

import pytest
from pydantic import SecretStr

from tests.servers.postgres import Source
from tests.servers.postgres import connect as connect_plainly
from tests.waiting import Stopwatch, eventually
from walferry_base.errors import QueryInterrupted, ServerUnavailable
from walferry_base.postgres import Target, connect, statement_limit, translated

pytestmark = pytest.mark.postgres

DEADLOCK_TIMEOUT_S = 1.0


@pytest.fixture
async def locked(source_of: Callable[..., Awaitable[Source]]) -> AsyncIterator[Source]:
    """A database in which a migration holds a lock on the table ``locked``."""
    source = await source_of("18")
    await source.execute("CREATE TABLE public.locked (i int)")
    async with await connect_plainly(source.dsn) as migration, migration.transaction():
        await migration.execute("LOCK TABLE public.locked")
        yield source


def target_of(source: Source) -> Target:
    return Target(dsn=SecretStr(source.dsn))


async def sessions(source: Source) -> int:
    """Count our sessions in the database."""
    return int(
        await source.value(
            "SELECT count(*) FROM pg_stat_activity"
            " WHERE application_name = 'walferry' AND datname = current_database()"
        )
    )


async def test_query_waiting_for_a_lock_gives_up_before_the_deadlock_timeout(
    locked: Source,
) -> None:
    """In a deadlock with a migration, Postgres must not cancel the migration."""
    async with await connect(target_of(locked)) as connection:
        with (
            Stopwatch() as waited,
            pytest.raises(QueryInterrupted) as caught,
            translated(),
        ):
            await connection.execute("SELECT FROM public.locked")

    assert waited.seconds < DEADLOCK_TIMEOUT_S
    assert caught.value.retryable


async def test_longer_timeout_applies_only_inside_its_block(
    locked: Source,
) -> None:
    async with await connect(target_of(locked)) as connection:
        async with statement_limit(connection, 0.1, lock_s=0):
            with pytest.raises(QueryInterrupted) as caught, translated():
                await connection.execute("SELECT FROM public.locked")
        shown = await connection.execute(
            "SELECT current_setting('statement_timeout'),"
            " current_setting('lock_timeout')"
        )

        assert "statement timeout" in str(caught.value)
        assert await shown.fetchone() == ("30s", "500ms")


async def test_nested_timeout_restores_the_outer_one(
    source_of: Callable[..., Awaitable[Source]],
) -> None:
    source = await source_of("18")
    async with (
        await connect(target_of(source)) as connection,
        statement_limit(connection, 3600),
    ):
        async with statement_limit(connection, 1, lock_s=0):
            pass
        shown = await connection.execute("SHOW statement_timeout")

        assert await shown.fetchone() == ("1h",)
        assert connection.limit_s > 3600


async def test_timed_out_query_leaves_no_session_behind(
    locked: Source,
) -> None:
    async with await connect(target_of(locked)) as connection:
        async with statement_limit(connection, 0, lock_s=0):
            with pytest.raises(ServerUnavailable, match=r"no answer within 0\.2 s"):
                await connection.rows("SELECT FROM public.locked", limit_s=0.2)

        async def is_alone() -> bool:
            return await sessions(locked) == 0

        await eventually(is_alone, what="the server has ended our session")


@pytest.mark.parametrize("replication", [False, True])
async def test_unresponsive_connection_is_cut(
    source_of: Callable[..., Awaitable[Source]],
    proxy: Callable[..., Any],
    monkeypatch: pytest.MonkeyPatch,
    *,
    replication: bool,
) -> None:
    source = await source_of("18")
    between = await proxy("127.0.0.1", source.server.port)
    target = Target(dsn=SecretStr(source.dsn_through(between)))
    async with await connect(target, replication=replication) as connection:
        monkeypatch.setattr(connection, "limit_s", 0.3)
        between.stall()

        async with asyncio.timeout(5):
            with (
                pytest.raises(ServerUnavailable, match=r"no answer within 0\.3 s"),
                translated(),
            ):
                await connection.execute("SELECT 1")


async def test_cancelled_query_stops_on_server_and_frees_connection(
    locked: Source,
) -> None:
    async with await connect(target_of(locked)) as connection:
        async with statement_limit(connection, 0, lock_s=0):
            asking = asyncio.create_task(connection.run("SELECT FROM public.locked"))

            async def is_waiting() -> bool:
                return bool(
                    await locked.value(
                        "SELECT count(*) FROM pg_locks WHERE NOT granted"
                        " AND relation = 'public.locked'::regclass"
                    )
                )

            await eventually(is_waiting, what="the query waits for the lock")
            asking.cancel()
            with pytest.raises(asyncio.CancelledError):
                await asking

        assert await connection.row("SELECT 1") == (1,)


async def test_cancellation_that_coincides_with_the_answer_is_not_lost(source_of):
    target = target_of(await source_of("18"))
    for iterations in range(6):
        async with await connect(target) as connection:
            asking = asyncio.create_task(connection.run("SELECT pg_sleep(0.05)"))
            while not asking.done() and not connection.pgconn.is_busy():  # noqa: ASYNC110
                await asyncio.sleep(0)
            select.select([connection.pgconn.socket], [], [], 5)
            for _ in range(iterations):
                await asyncio.sleep(0)

            was_running = asking.cancel()
            await asyncio.wait([asking])

        assert asking.cancelled() == was_running


@pytest.mark.parametrize("is_cancelled", [True, False], ids=["cancelled", "timed out"])
async def test_abandoned_connection_attempt_is_closed(source_of, proxy, is_cancelled):
    """A session that waits for the garbage collector would block DROP DATABASE."""
    source = await source_of("18")
    between = await proxy("127.0.0.1", source.server.port)
    between.stall()
    target = Target(dsn=SecretStr(source.dsn_through(between)))
    connecting = asyncio.create_task(connect(target, timeout_s=2))
    await eventually(lambda: between.open_connections == 1, what="it is connecting")

    if is_cancelled:
        connecting.cancel()
    await asyncio.wait([connecting])
    between.resume()

    await eventually(lambda: between.open_connections == 0, what="it has disconnected")
    with pytest.raises(asyncio.CancelledError if is_cancelled else ServerUnavailable):
        await connecting


async def test_cancellation_is_prompt_with_unresponsive_server(
    source_of: Callable[..., Awaitable[Source]], proxy: Callable[..., Any]
) -> None:
    source = await source_of("18")
    between = await proxy("127.0.0.1", source.server.port)
    target = Target(dsn=SecretStr(source.dsn_through(between)))
    async with await connect(target) as connection:
        between.stall()

        with (
            Stopwatch() as waited,
            pytest.raises(ServerUnavailable, match=r"no answer within 0\.1 s"),
        ):
            async with connection.within(0.1):
                await connection.execute("SELECT 1")

        assert waited.seconds < 3
        assert connection.closed


async def test_server_lost_during_cancellation_leaves_no_stray_error(
    locked: Source, proxy: Callable[..., Any]
) -> None:
    """Asyncio would log an exception that "was never retrieved"."""
    stray: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, one: stray.append(one))
    between = await proxy("127.0.0.1", locked.server.port)
    target = Target(dsn=SecretStr(locked.dsn_through(between)))
    async with await connect(target) as connection:
        between.stall()
        asking = asyncio.create_task(connection.run("SELECT 1", limit_s=30))
        await eventually(connection.lock.locked, what="the query is sent")
        asking.cancel()
        await eventually(lambda: between.open_connections == 2, what="it is cancelled")
        asking.cancel()
        await between.cut()
        with pytest.raises(asyncio.CancelledError):
            await asking
        del asking
        gc.collect()

    assert stray == []
