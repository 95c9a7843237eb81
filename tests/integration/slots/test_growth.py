"""A single command reports how long a slot has been stuck and when the disk fills."""

import asyncio
import contextlib
import time
from datetime import UTC, datetime
lazy from collections.abc import AsyncIterator, Awaitable, Callable

import pytest

from cdc.wal import frames
from slots import catalog
from slots.cli import render
from slots.state import Limits
from tests.waiting import eventually
from walferry_base.lsn import ZERO, Lsn
from walferry_base.units import MB
lazy from tests.integration.slots.stage import Command, Stage
lazy from walferry_base.postgres import Connection

pytestmark = pytest.mark.postgres

_COMMIT = b"C"
_BODY = 25
"""The offset of the plugin's message in an XLogData frame."""


async def _confirm_own(stream: Connection) -> None:
    """Confirm only the transactions received, as Debezium does."""
    confirmed = ZERO
    while True:
        stream.pgconn.consume_input()
        while (answer := stream.pgconn.get_copy_data(1))[0] > 0:
            body = bytes(answer[1])[_BODY:]
            if body[:1] == _COMMIT:
                confirmed = Lsn(int.from_bytes(body[10:18], "big"))
        now_us = time.time_ns() // 1000
        status = frames.status_update(
            received=confirmed, confirmed=confirmed, now_us=now_us, asks=False
        )
        stream.pgconn.put_copy_data(status)
        stream.pgconn.flush()
        await asyncio.sleep(0.1)


@contextlib.asynccontextmanager
async def beside(work: Awaitable[None]) -> AsyncIterator[None]:
    """Run a coroutine in the background during the block."""
    task = asyncio.ensure_future(work)
    try:
        yield
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


async def test_consumer_without_a_heartbeat_is_reported_as_stuck_with_a_remedy(
    stage: Stage, slots: Command
) -> None:
    """Only other tables are written to, so it has nothing to confirm."""
    await catalog.create_slot(stage.admin, "debezium")
    async with beside(_confirm_own(await stage.consumer("debezium"))):

        async def is_told() -> bool:
            await stage.write(1)
            slot = (await slots.json(stage.target, "why"))["slot"]
            since = slot["unconfirmed_since"]
            if since is None or slot["lag_bytes"] < 2 * MB:
                return False
            age_s = (datetime.now(UTC) - datetime.fromisoformat(since)).total_seconds()
            return age_s > 11

        await eventually(is_told, 40.0, what="the age is that of the WAL")
        assert await slots(stage.target, "why") == 0
        assert "has not confirmed any WAL written since 20" in slots.out
        assert "needs a heartbeat" in slots.out
        assert "heartbeat.action.query" in slots.out

        await stage.admin.execute("INSERT INTO public.t VALUES (1)")

        async def moves() -> bool:
            return "consumer" not in await slots.why(stage.target, "debezium")

        await eventually(moves)


async def test_forecast_uses_disk_space_without_a_wal_limit(
    stage_of: Callable[..., Awaitable[Stage]], slots: Command
) -> None:
    """A local server's disk is measured; SLOTS_DISK gives a remote one's size."""
    stage = await stage_of("18", max_slot_wal_keep_size="-1")
    await catalog.create_slot(stage.admin, "orders")
    async with stage.watch() as watched:
        await stage.write(5)
        await watched.look()
        await stage.write(5)

        async def has_time() -> bool:
            (line,) = render.plain_lines(await watched.look(), Limits(), ())
            return "loss_in=" in line

        await eventually(has_time, 5.0, what="a time from the second look on")

    # Nothing is written during the command, so growth is derived from the WAL files.
    # That needs a file from after the server's first second.
    async def is_told() -> bool:
        await stage.write(1)
        assert await slots(stage.target, "why", "--sample", "0.5s") == 0
        assert "(max_slot_wal_keep_size is -1), and its disk has" in slots.out
        return " left, exhausted in " in slots.out

    await eventually(is_told)


async def test_remote_server_without_a_wal_limit_suggests_setting_the_disk_size(
    stage_of: Callable[..., Awaitable[Stage]],
    slots: Command,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    stage = await stage_of("18", max_slot_wal_keep_size="-1")
    await catalog.create_slot(stage.admin, "orders")
    # A role that may not read data_directory sees what a remote client sees.
    await stage.admin.execute("CREATE ROLE guest LOGIN")
    guest = stage.as_role("guest")

    async def write() -> None:
        while True:
            await stage.write(0.25)

    async with beside(write()):
        assert await slots(guest, "why") == 0
        assert (
            "it can fill the disk; for a forecast, set the space available for WAL,"
            " such as SLOTS_DISK=50GB" in slots.out
        )
        assert await slots(guest, "list") == 0
        assert "SLOTS_DISK=50GB" in slots.out

        monkeypatch.setenv("SLOTS_DISK", "50GB")
        assert await slots(guest, "why") == 0
    assert "left of the disk limit" in slots.out
    assert "exhausted in" in slots.out
