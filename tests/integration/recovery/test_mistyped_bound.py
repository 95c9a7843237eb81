"""A resnapshot checks its bounds before it changes anything."""

import pytest

from tests.integration.retention.attaching import PARTITIONED
from tests.relays.to_file import FileRelay

pytestmark = pytest.mark.postgres


async def test_bound_that_names_no_event_leaves_the_slot_alone(source_of, tmp_path):
    source = await source_of("18")
    await source.execute(PARTITIONED)
    relay = FileRelay(source=source, path=tmp_path / "events.jsonl")
    await relay.succeeds("init")
    await relay.run_once(1)
    waiting = await source.insert_event()

    status, *_ = await relay.cdc("resnapshot", "--since", "1h", "--yes")

    assert status == 2
    assert relay.position().recovery.unfinished is None
    await relay.run_once(1)
    assert waiting in relay.ids()
