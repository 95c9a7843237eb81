"""Each start compares the server with the stored position before streaming.

In each of these cases the slot would otherwise resume silently, with rows missing.
"""

lazy from collections.abc import Awaitable, Callable
lazy from pathlib import Path

import pytest

from tests.relays.to_file import FileRelay, accepted_gap
lazy from tests.servers.postgres import Source


@pytest.fixture
async def shop(source: Source, tmp_path: Path) -> FileRelay:
    """A relay that has published three events and was stopped gracefully."""
    await source.create_outbox()
    shop = FileRelay(source=source, path=tmp_path / "events")
    await shop.run_once()
    return shop


@pytest.fixture
async def newest(
    source_of: Callable[..., Awaitable[Source]], tmp_path: Path
) -> FileRelay:
    """Like ``shop``, but for only one server version and plugin."""
    source = await source_of()
    await source.create_outbox()
    shop = FileRelay(source=source, path=tmp_path / "events")
    await shop.run_once()
    return shop


async def read_some(source: Source) -> int:
    """Consume from the slot like another client; return how much was read."""
    options = {
        "pgoutput": "'proto_version', '1', 'publication_names', 'walferry'",
        "wal2json": "'format-version', '2'",
    }[source.plugin]
    await source.slot_at_rest()
    return int(
        await source.value(
            "SELECT count(*) FROM pg_logical_slot_get_binary_changes"
            f"(%s, NULL, NULL, {options})",
            source.slot,
        )
    )


async def test_check_does_not_suggest_recreating_a_lost_slot(newest: FileRelay) -> None:
    """A manually created slot would begin after the missing events."""
    await newest.source.drop_slot()

    code, out, err = await newest.cdc("check")

    (line,) = [line for line in out.splitlines() if line.startswith("failure")]
    assert (code, err) == (3, "")
    assert "slot.exists" in line
    assert "cdc recover" in line
    assert "create_logical_replication_slot" not in out


async def test_recreated_slot_is_detected(
    shop: FileRelay,
) -> None:
    stored = shop.position().end_lsn
    await shop.source.drop_slot()
    await shop.source.insert_event(key="missed")
    await shop.source.create_slot()
    await shop.source.insert_event(key="behind")

    stderr = await shop.refuses()

    made_at = await shop.slot_at()
    assert made_at > stored
    assert f"is at {made_at}, ahead of the relay's position {stored}" in stderr
    assert f"events committed between {stored} and {made_at}" in stderr
    assert accepted_gap(stderr) == str(made_at)
    assert "cdc recover" in stderr


async def test_advanced_slot_is_detected(shop: FileRelay) -> None:
    stored = shop.position().end_lsn
    await shop.source.insert_event(key="skipped")
    await shop.source.advance_slot()

    stderr = await shop.refuses()

    assert f"ahead of the relay's position {stored}" in stderr
    assert accepted_gap(stderr) == str(await shop.slot_at())


async def test_slot_read_by_another_consumer_is_detected(shop: FileRelay) -> None:
    stored = shop.position().end_lsn
    await shop.source.insert_event(key="read by another")
    assert await read_some(shop.source) > 0

    stderr = await shop.refuses()

    assert f"ahead of the relay's position {stored}" in stderr
    assert "read by another program" in stderr
