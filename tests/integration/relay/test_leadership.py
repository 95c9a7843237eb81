"""Only one relay with a given name leads at a time, whichever slot it reads."""

lazy from collections.abc import Awaitable, Callable
lazy from pathlib import Path

import pytest

from tests.relays.process import RelayProcess
from tests.relays.to_file import FileRelay
from tests.waiting import eventually
lazy from tests.servers.postgres import Source


@pytest.fixture
async def shop(source: Source, tmp_path: Path) -> FileRelay:
    await source.create_outbox()
    return FileRelay(source=source, path=tmp_path / "events")


async def second_slot(shop: FileRelay) -> dict[str, str]:
    """Create another slot at the same LSN, and return the setting that selects it."""
    name = f"{shop.source.slot}_b"
    await shop.source.fetch(
        "SELECT pg_copy_logical_replication_slot(%s, %s)", shop.source.slot, name
    )
    return {"CDC_SLOT__NAME": name}


async def stands_by(relay: RelayProcess, leader: RelayProcess) -> None:
    """Assert that the relay is ready, names the leader, and publishes nothing."""
    reason = await relay.standing_by()
    assert "relay shop is led by pid " in reason
    assert "(walferry shop, " in reason
    assert (await relay.status())["state"] == "standby"
    assert await relay.metric("walferry_state", state="standby") == 1
    assert await relay.metric("walferry_leader") == 0
    assert await leader.metric("walferry_leader") == 1


@pytest.mark.parametrize("ending", ["SIGTERM", "SIGKILL"])
async def test_second_relay_with_the_same_name_stands_by_and_takes_over(
    shop: FileRelay, ending: str
) -> None:
    """It has its own slot, so only the lock prevents duplicates."""
    other = shop.settings(**await second_slot(shop))
    async with shop.process() as first:
        await first.streaming()
        before = [await shop.source.insert_event() for _ in range(5)]
        await shop.has(*before)
        async with RelayProcess(other) as second:
            await stands_by(second, first)
            during = await shop.source.insert_event()
            await shop.has(during)
            stored = shop.position().term

            if ending == "SIGTERM":
                assert await first.stop() == 0
            else:
                await first.kill()

            await second.streaming()
            after = await shop.source.insert_event()
            await shop.has(after)
            assert shop.position().term == stored + 1
            assert await second.metric("walferry_leader") == 1
            assert await second.stop() == 0
    ids = shop.ids()
    if ending == "SIGTERM":
        # The second slot also has the first relay's events, but they are not resent.
        assert ids == [*before, during, after]
    assert list(dict.fromkeys(ids)) == [*before, during, after]


async def test_relays_with_different_names_do_not_wait_for_each_other(
    source_of: Callable[..., Awaitable[Source]], tmp_path: Path
) -> None:
    source = await source_of()
    await source.create_outbox()
    shop = FileRelay(source=source, path=tmp_path / "events")
    other = await second_slot(shop)
    path = tmp_path / "others"
    archive = FileRelay(source=source, path=path, name="archive")
    async with shop.process() as first, RelayProcess(archive.settings(**other)) as last:
        await first.streaming()
        await last.streaming()
        event = await source.insert_event()
        await shop.has(event)
        await archive.has(event)
        assert await last.stop() == 0
        assert await first.stop() == 0


async def test_lock_is_released_with_its_connection(
    source_of: Callable[..., Awaitable[Source]], tmp_path: Path
) -> None:
    """A disconnected relay must acquire it again, and may find it taken."""
    source = await source_of()
    await source.create_outbox()
    shop = FileRelay(source=source, path=tmp_path / "events")
    other = shop.settings(**await second_slot(shop))
    async with shop.process() as first:
        await first.streaming()
        async with RelayProcess(other) as second:
            await stands_by(second, first)

            async def has_changed_hands() -> bool:
                await source.fetch(
                    "SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots"
                    " WHERE slot_name = %s AND active",
                    source.slot,
                )
                return (await second.get("/readyz"))[1] == "streaming\n"

            await eventually(has_changed_hands, 30.0, what="the second one leads")
            await shop.has(await source.insert_event())
            await first.standing_by()
            assert await second.stop() == 0
        await first.streaming()
        await shop.has(await source.insert_event())
        assert await first.stop() == 0
    assert len(shop.ids()) == len(set(shop.ids())) == 2
