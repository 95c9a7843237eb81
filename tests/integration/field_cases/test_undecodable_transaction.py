"""One transaction that the server cannot decode blocks the slot for good.

The relay must report it, and let an operator skip it.
"""

import json
lazy from collections.abc import Awaitable, Callable
lazy from pathlib import Path

import pytest

from tests.relays.process import RelayProcess, cdc, environment
from tests.waiting import eventually
from walferry_base.lsn import Lsn
lazy from tests.servers.postgres import Source

# wal2json escapes each control character as six bytes, and its output is limited to 1
# GB.
TOO_LARGE = (
    "INSERT INTO outbox (aggregatetype, aggregateid, type, note)"
    " VALUES ('o', 'large', 't', repeat(E'\\x01', 200000000))"
)
COPIES = (
    "SELECT count(*) FROM pg_replication_slots"
    " WHERE temporary AND database = current_database()"
)


@pytest.mark.slow
@pytest.mark.timeout(900)
async def test_oversized_row_is_reported_and_can_be_skipped(
    source_of: Callable[..., Awaitable[Source]], tmp_path: Path
) -> None:
    """Earlier events are delivered once, and later ones follow the skip."""
    source = await source_of("15", "wal2json")
    await source.create_outbox()
    await source.execute("ALTER TABLE outbox ADD note text")
    await source.insert_event("order", "before")
    await source.execute(TOO_LARGE)
    await source.insert_event("order", "behind")
    path = tmp_path / "events"

    def keys() -> list[str]:
        if not path.exists():
            return []
        return [json.loads(line)["key"] for line in path.read_bytes().splitlines()]

    async def has_no_copy() -> bool:
        return await source.value(COPIES) == 0

    settings = environment(
        source, CDC_SINK="jsonl", CDC_JSONL__PATH=str(path), CDC_BACKOFF__MAX_S="1"
    )
    async with RelayProcess(settings) as relay:

        async def is_stuck() -> bool:
            return (await relay.metric("walferry_state", state="stuck")) == 1.0

        await eventually(is_stuck, 800.0, what="it is called stuck")
        reason = (await relay.status())["reason"]
        assert "SQLSTATE" in reason
        line = await relay.logged(event="stuck")
        place = Lsn.parse(line["commit_lsn"])
        _, named, gap = line["remedy"].rpartition("cdc adopt --accept-gap ")
        assert named, line["remedy"]
        assert Lsn.parse(gap) > place
        row = await source.slot_row()
        assert row is not None
        assert Lsn.parse(row["confirmed_flush_lsn"]) < place
        assert keys() == ["before"]
        assert await source.value(COPIES) <= 1
        assert await relay.stop() == 0

    # A backend that is decoding such a row notices nothing until it fails.
    await source.slot_at_rest(120.0)
    await eventually(has_no_copy, 120.0)
    code, _out, err = await cdc(
        "adopt", "--yes", "--accept-gap", gap, settings=settings
    )
    assert code == 0, err
    async with RelayProcess(settings) as relay:
        await relay.streaming()
        await eventually(lambda: keys() == ["before", "behind"], 30.0)
        assert await relay.stop() == 0
