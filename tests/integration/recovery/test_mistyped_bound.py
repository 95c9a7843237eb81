"""A mistyped bound changes nothing, and its error shows what to type."""

import re

import pytest

from tests.integration.retention.attaching import PARTITIONED
from tests.relays.to_file import FileRelay

pytestmark = pytest.mark.postgres


@pytest.mark.parametrize(
    ("bound", "code"),
    [("1h", 2), ("2026-01-01T00:00Z", 3)],
    ids=["no such event", "no time column"],
)
async def test_unusable_bound_leaves_the_slot_alone(source_of, tmp_path, bound, code):
    source = await source_of("18")
    await source.execute(PARTITIONED.replace("created_at", "occurred"))
    relay = FileRelay(source=source, path=tmp_path / "events.jsonl")
    await relay.succeeds("init")
    await relay.run_once(1)
    waiting = await source.insert_event()

    status, *_ = await relay.cdc("resnapshot", "--since", bound, "--yes")

    assert status == code
    assert relay.position().recovery.unfinished is None
    await relay.run_once(1)
    assert waiting in relay.ids()


async def test_hint_for_an_unknown_age_shows_ages_that_work(source_of, tmp_path):
    relay = FileRelay(source=await source_of("18"), path=tmp_path / "events.jsonl")
    await relay.succeeds("init", "--yes")
    await relay.run_once(1)

    refusal = await relay.output("replay", "--since", "1y", "--yes", code=2)

    ages = re.findall(r"\b\d+[smhd]\b", refusal)
    assert "7d" in ages
    for age in ages:
        await relay.succeeds("replay", "--since", age, "--yes")
    assert len(relay.ids()) == 1 + len(ages)
