"""Unproven rows do not overtake older events that are still in the slot."""

import pytest

from tests.integration.recovery.test_outcomes import RANDOM, TABLE, of_key, run, stream
from tests.relays.to_file import FileRelay, accepted_gap

pytestmark = pytest.mark.postgres


async def test_replay_publishes_a_missed_row_between_older_and_newer_pending_events(
    source_of, tmp_path
):
    source = await source_of("18")
    await source.create_outbox(TABLE.format(RANDOM))
    shop = FileRelay(source=source, path=tmp_path / "events")
    await stream(shop)
    older = await source.insert_event(key="k")
    await source.execute(f"ALTER PUBLICATION {source.publication} DROP TABLE outbox")
    missed = await source.insert_event(key="k")
    await source.execute(f"ALTER PUBLICATION {source.publication} ADD TABLE outbox")
    newer = await source.insert_event(key="k")
    _, _, err = await shop.cdc("run")
    await run(shop, f"adopt --accept-gap {accepted_gap(err)}")

    await run(shop, "replay --unproven --dry-run")
    assert of_key(shop, "k") == []
    await run(shop, "replay --unproven --yes")
    await stream(shop)

    assert of_key(shop, "k") == [older, missed, newer]
