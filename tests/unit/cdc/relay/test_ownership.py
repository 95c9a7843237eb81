"""A relay on another server is detected by the heartbeats in its position."""

from dataclasses import replace

import pytest

from cdc.relay import ownership
from cdc.relay.ownership import NameTaken, require_stopped
from cdc.sinks import StoredPosition, WriteInterval
from cdc.testing import MemoryPositions
from tests.unit.cdc.position.positions import position

KNOWN = position(stored_at_ms=1000)


@pytest.fixture(autouse=True)
def polls_often(monkeypatch):
    monkeypatch.setattr(ownership, "_POLL_S", 0.001)


async def check_from_elsewhere(stored, *, heartbeat_s):
    pace = WriteInterval(events_s=0, idle_s=0, idle_bytes=0, heartbeat_s=heartbeat_s)
    positions = MemoryPositions(pace)
    await positions.write(StoredPosition(stored.name, stored.term, stored.document()))
    await require_stopped(positions, KNOWN, database="copy", started_us=1)


async def test_killed_relay_counts_as_stopped_once_it_misses_its_heartbeats():
    await check_from_elsewhere(KNOWN, heartbeat_s=0.01)


async def test_relay_counts_as_running_while_it_keeps_storing_its_position():
    with pytest.raises(NameTaken, match="is running on another server"):
        await check_from_elsewhere(replace(KNOWN, stored_at_ms=2000), heartbeat_s=10)
