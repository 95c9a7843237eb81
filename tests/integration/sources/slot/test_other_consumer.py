"""The relay waits for a slot with another consumer, and resumes at its position."""

import asyncio
import subprocess
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any
lazy from collections.abc import AsyncIterator, Awaitable, Callable
lazy from pathlib import Path

import pytest

from tests.relays.harness import OPERATOR
from tests.relays.to_file import FileRelay
from tests.waiting import eventually
lazy from tests.servers.postgres import Source

RESNAPSHOT: dict[str, Any] = {"CDC_ON_SLOT_LOSS": "resnapshot"}


@asynccontextmanager
async def another_consumer(source: Source) -> AsyncIterator[None]:
    """Stream from the slot like another client, and confirm what arrives."""
    options = ["-o", "proto_version=1", "-o", f"publication_names={source.publication}"]
    process = await asyncio.create_subprocess_exec(
        *("pg_recvlogical", "--start", "--slot", source.slot, "--dbname", source.dsn),
        *(options if source.plugin == "pgoutput" else ()),
        *("--file", "/dev/null", "--fsync-interval=1", "--status-interval=1"),
        stderr=subprocess.DEVNULL,
    )
    try:
        await eventually(lambda: in_use(source), what="it streams")
        yield
    finally:
        process.terminate()
        await process.wait()


async def in_use(source: Source) -> bool:
    row = await source.slot_row()
    return row is not None and bool(row["active"])


async def it_confirms(source: Source) -> None:
    """Wait until the other consumer has confirmed everything."""
    end = await source.value("SELECT pg_current_wal_lsn()")

    async def has_confirmed() -> bool:
        row = await source.slot_row()
        assert row is not None
        return bool(
            await source.value(
                "SELECT %s::pg_lsn >= %s::pg_lsn", row["confirmed_flush_lsn"], end
            )
        )

    await eventually(has_confirmed, 20.0, what="the other consumer has confirmed")


@pytest.fixture
async def shop(
    source_of: Callable[..., Awaitable[Source]], tmp_path: Path
) -> FileRelay:
    source = await source_of("15")
    await source.create_outbox()
    return FileRelay(source=source, path=tmp_path / "events")


async def test_a_first_start_takes_over_where_another_consumer_has_left_off(
    shop: FileRelay,
) -> None:
    """For example, from Debezium. The other consumer's position is never stored."""
    async with AsyncExitStack() as theirs:
        await theirs.enter_async_context(another_consumer(shop.source))
        async with shop.process(**RESNAPSHOT) as relay:
            for _ in range(3):
                await shop.source.insert_event(key="theirs")
                await it_confirms(shop.source)
                relay.log.clear()
                line = await relay.logged(event="waiting")
                assert "application pg_recvlogical," in line["reason"]
            assert not shop.sidecar.exists()
            await theirs.aclose()
            await relay.streaming()
            await shop.has(await shop.source.insert_event(key="ours"))
            assert await relay.stop() == 0
    assert [event["key"] for event in shop.events()] == ["ours"]
    await shop.run_once(1)


async def test_slot_moved_by_another_consumer_needs_an_operator(
    shop: FileRelay,
) -> None:
    """The relay waits while that consumer streams, and never drops the slot."""
    await shop.run_once(1)
    async with AsyncExitStack() as theirs:
        await theirs.enter_async_context(another_consumer(shop.source))
        async with shop.process(with_http=False, **RESNAPSHOT) as relay:
            await shop.source.insert_event(key="theirs")
            await it_confirms(shop.source)
            await relay.logged(event="waiting")
            await theirs.aclose()
            assert await relay.exited() == OPERATOR

    stderr = await shop.refuses(**RESNAPSHOT)

    assert "or read by another program" in stderr
