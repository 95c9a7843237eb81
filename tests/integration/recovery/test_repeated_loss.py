"""The relay refuses to replace a lost slot only in a loop."""

import json

import pytest

from tests.relays.to_file import FileRelay

pytestmark = pytest.mark.postgres

DAY_MS = 86_400_000


async def test_second_loss_is_recovered_from_unless_it_follows_at_once(
    source_of, tmp_path
):
    source, settings = await source_of("18"), {"CDC_ON_SLOT_LOSS": "resnapshot"}
    relay = FileRelay(source=source, path=tmp_path / "events", overrides=settings)
    await relay.succeeds("init", "--yes")
    ids = await relay.run_once(1)
    for _ in range(2):
        stored = json.loads(relay.sidecar.read_text())
        position = stored[relay.name]["position"]
        position["recovered_at_ms"] = position["stored_at_ms"] - DAY_MS
        relay.sidecar.write_text(json.dumps(stored))
        await source.drop_slot()
        ids.append(await source.insert_event())
        ids += await relay.run_once(1)
    assert relay.ids() == ids

    await source.drop_slot()

    await relay.refuses("slot_lost")
