import pytest

from tests.relays.delayed import DelayedRelay


@pytest.fixture
async def shop(source_of, tmp_path):
    """A relay with delayed events, after ``cdc init``."""
    relay = DelayedRelay(source=await source_of(), path=tmp_path / "events.jsonl")
    await relay.succeeds("init")
    return relay
