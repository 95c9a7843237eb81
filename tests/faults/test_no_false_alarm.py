"""Restarts and crashes of relay or server are never reported as a mismatch.

A restart can move a slot back before Postgres 17, and a crash can in any version. A
killed relay has had more acknowledged than it has stored.
"""

import asyncio
import logging
from contextlib import AsyncExitStack
from typing import Any
lazy from collections.abc import Awaitable, Callable
lazy from pathlib import Path

import pytest

from tests.faults.killing import chances, kill_relays
from tests.faults.load import Load
from tests.relays.to_file import FileRelay
from tests.waiting import eventually
from walferry_base.lsn import Lsn
lazy from cdc.local import LocalPostgres
lazy from tests.servers.postgres import Source

pytestmark = [pytest.mark.faults, pytest.mark.postgres]

COMBINATIONS = [("15", "wal2json"), ("15", "pgoutput"), ("18", "pgoutput")]
FORGETS_BEFORE = 17
SEED = 1717
"""Seeds the times at which relays are killed."""

_log = logging.getLogger(__name__)


@pytest.fixture(params=COMBINATIONS, ids="-".join)
async def shop(
    request: pytest.FixtureRequest,
    private_postgres: Callable[..., LocalPostgres],
    source_of: Callable[..., Awaitable[Source]],
    tmp_path: Path,
) -> FileRelay:
    """A server that may be restarted, and a file."""
    major, plugin = request.param
    source = await source_of(major, plugin, server=private_postgres(major))
    await source.create_outbox()
    return FileRelay(source=source, path=tmp_path / "events")


async def restart(shop: FileRelay, mode: str) -> None:
    await shop.source.disconnect()
    await asyncio.to_thread(shop.source.server.restart, mode)


def commit_of(event: dict[str, Any]) -> Lsn:
    """Return the commit LSN of an event's transaction."""
    _epoch, commit_lsn, _index = dict(event["headers"])["cdc.position"].split("-")
    return Lsn(int(commit_lsn, 16))


@pytest.mark.parametrize("mode", ["fast", "immediate"])
async def test_five_restarts_of_relay_and_server_cause_no_duplicates(
    shop: FileRelay, mode: str
) -> None:
    """The server resends confirmed events, and the relay drops them."""
    ids = []
    forgotten = 0
    for _ in range(5):
        ids += await shop.run_once(2)
        stored = shop.position().end_lsn
        await restart(shop, mode)
        forgotten += await shop.slot_at() < stored
    ids += await shop.run_once(2)
    assert shop.ids() == ids
    _log.info("the slot was behind the position %d times of 5", forgotten)
    if int(shop.source.version) < FORGETS_BEFORE:
        assert forgotten


async def test_server_restarts_under_a_running_relay_cause_no_duplicates(
    shop: FileRelay,
) -> None:
    async with shop.process() as relay:
        ids = []
        for mode in ("fast", "immediate", "fast"):
            await relay.streaming()
            ids.append(await shop.source.insert_event())
            await shop.has(*ids)
            # Events past the stored position may be resent, with or without a restart.
            end = Lsn.parse(await shop.source.value("SELECT pg_current_wal_lsn()"))

            def is_stored(end: Lsn = end) -> bool:
                return shop.position().end_lsn >= end

            await eventually(is_stored, what="the position is stored")
            await restart(shop, mode)
        await relay.streaming()
        ids.append(await shop.source.insert_event())
        await shop.has(*ids)
        assert await relay.stop() == 0
    assert shop.ids() == ids


async def everything_arrives(shop: FileRelay, load: Load) -> None:
    """Assert that the file has every committed event, and no uncommitted one."""
    await shop.has(*load.committed, deadline_s=60.0)
    assert set(shop.ids()) <= load.committed.keys() | load.uncertain


async def test_crashes_of_the_server_under_load_raise_no_alarm(shop: FileRelay) -> None:
    load = Load(shop.source.dsn)
    async with shop.process() as relay:
        async with load.running():
            for _ in range(3):
                await relay.streaming()
                await load.grown_by(300)
                await restart(shop, "immediate")
            await relay.streaming()
            await load.grown_by(300)
        await everything_arrives(shop, load)
        assert [one for one in relay.log if one.get("event") == "giving_up"] == []
        assert await relay.stop() == 0
    # The relay also resumes from that position.
    await shop.run_once()


async def killed_relays(shop: FileRelay, rounds: int) -> None:
    """Kill a succession of relays under load."""
    load = Load(shop.source.dsn)
    repeats = 0
    before: list[str] = []
    stored = Lsn(0)

    async def start():
        relay = await relays.enter_async_context(shop.process())
        await relay.streaming()
        return relay

    def count_repeats():
        nonlocal repeats, before, stored
        repeats += repeats_behind(shop, before, stored)
        before, stored = shop.ids(), shop.position().end_lsn

    async with load.running(), AsyncExitStack() as relays:
        await kill_relays(
            [start],
            load,
            chances(SEED),
            events=range(100, 501),
            rounds=rounds,
            after_each=count_repeats,
        )
        relay = await start()
        await load.grown_by(100)
        assert await relay.stop() == 0
        count_repeats()
    async with shop.process() as relay:
        await relay.streaming()
        await everything_arrives(shop, load)
        assert await relay.stop() == 0
    _log.info("%d events, %d repeats", len(load.committed), repeats)


def repeats_behind(shop: FileRelay, before: list[str], stored: Lsn) -> int:
    """Count a run's duplicates, and assert that all follow the stored position."""
    events = shop.events()
    assert [event["id"] for event in events[: len(before)]] == before
    known = set(before)
    repeated = [event for event in events[len(before) :] if event["id"] in known]
    assert all(commit_of(event) >= stored for event in repeated)
    return len(repeated)


async def test_killed_relay_resends_only_events_after_its_position(
    shop: FileRelay,
) -> None:
    """It loses nothing, and resumes without an operator."""
    await killed_relays(shop, rounds=4)


@pytest.mark.slow
@pytest.mark.timeout(1800)
async def test_thirty_kills_resend_only_events_after_the_position(
    shop: FileRelay,
) -> None:
    await killed_relays(shop, rounds=30)
