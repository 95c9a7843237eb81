"""Commands read the position and the slot while a relay advances both."""

import pytest

from cdc.position import verify
from cdc.relay.leadership import parse_stored
from cdc.settings.loading import validated
from cdc.sources.slot.verification.state import inspect
from cdc.wiring import relay_of, sink_of
from tests.relays.to_file import FileRelay
from tests.waiting import eventually

pytestmark = pytest.mark.postgres


async def test_progress_during_inspection_is_not_mistaken_for_an_advanced_slot(
    source_of, tmp_path, monkeypatch
):
    source = await source_of("18")
    await source.create_outbox()
    shop = FileRelay(source=source, path=tmp_path / "events")
    settings = validated(
        {name: text for name, text in shop.settings().items() if name[:4] == "CDC_"}
    )
    positions = sink_of(settings).positions
    read = positions.read

    async def read_and_fall_behind(name):
        stored = await read(name)

        async def is_outdated():
            return await shop.slot_at() > parse_stored(stored).end_lsn

        await source.insert_event()
        await eventually(is_outdated)
        return stored

    monkeypatch.setattr(positions, "read", read_and_fall_behind)

    async with shop.process() as relay:
        await relay.streaming()
        async with inspect(relay_of(settings), positions) as state:
            verify(state.position(), state.server)
            assert state.position().end_lsn < await shop.slot_at()
