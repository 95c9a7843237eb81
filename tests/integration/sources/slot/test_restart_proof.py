"""A relay stores that it has verified a restarted server, whatever its sink does."""

import asyncio
import json
import signal

import pytest

from tests.relays.to_file import FileRelay
from tests.released.capture import CUSTOM_SINK
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

UNDATED = """
CREATE TABLE outbox (
    id serial PRIMARY KEY, aggregatetype text DEFAULT 'order',
    aggregateid text DEFAULT 'k', type text DEFAULT 'Placed', payload jsonb)
"""
INSERT = "INSERT INTO outbox (payload) VALUES ('{}') RETURNING xmin::text::int8"
ADVANCE_SLOT = (
    "SELECT pg_replication_slot_advance(%s, (position ->> 'end_lsn')::pg_lsn)"
    " FROM walferry_position"
)
COPY_SLOT = "SELECT pg_copy_logical_replication_slot(%s, %s)"


async def put_slot_back(source, saved):
    """Replace the slot with a copy; a crash alone may or may not move it back."""
    await source.fetch("SELECT pg_drop_replication_slot(%s)", source.slot)
    await source.fetch(COPY_SLOT, saved, source.slot)


@pytest.fixture
async def shop(private_postgres, source_of, tmp_path, monkeypatch):
    """The position table is the one store that an idle relay does not write to."""
    (tmp_path / "custom.py").write_text(CUSTOM_SINK)
    stalled = CUSTOM_SINK.replace("sleep(0)", "sleep(3600)")
    (tmp_path / "stalled.py").write_text(stalled)
    monkeypatch.chdir(tmp_path)
    source = await source_of("15", server=private_postgres("15"))
    await source.create_outbox(UNDATED)
    shop = FileRelay(
        source=source, path=tmp_path / "events", overrides={"CDC_SINK": "custom:Sink"}
    )
    await shop.succeeds("init")
    return shop


@pytest.mark.parametrize("slot", ["current", "behind"])
@pytest.mark.parametrize("is_stalled", [False, True], ids=["idle", "stalled"])
async def test_resnapshot_sends_only_recent_rows_if_the_restart_before_it_was_verified(
    shop, is_stalled, slot
):
    source = shop.source

    async def exceeds(field, least):
        query = "SELECT (position ->> %s::text)::int8 FROM walferry_position"
        return (await source.value(query, field) or 0) > least

    async def publish():
        xid = await source.value(INSERT)
        # Other WAL follows, so that the relay's first sample is after the event.
        await source.fetch("SELECT pg_logical_emit_message(true, 'tick', '')")
        async with shop.process(CDC_STATUS_INTERVAL_S="0.2") as relay:
            await relay.streaming()
            await eventually(lambda: exceeds("horizon", xid))
            assert await relay.stop() == 0
        await source.slot_at_rest()
        return xid

    await publish()
    await source.fetch(COPY_SLOT, source.slot, "behind")
    last_xid = await publish()
    await source.fetch(ADVANCE_SLOT, source.slot)
    await source.fetch(COPY_SLOT, source.slot, "current")
    now_us = await source.value("SELECT (extract(epoch FROM now()) * 1e6)::int8")
    await source.disconnect()
    await asyncio.to_thread(source.server.restart, "immediate")
    await put_slot_back(source, slot)
    changes = {"CDC_SINK": "stalled:Sink"} if is_stalled else {}
    if is_stalled:
        await source.execute(INSERT)

    async with shop.process(**changes) as relay:
        await eventually(lambda: exceeds("server_started_us", now_us))
        if not is_stalled:
            await eventually(lambda: exceeds("horizon", last_xid))
        relay.signal(signal.SIGKILL)
    await source.slot_at_rest()
    await source.fetch("SELECT pg_drop_replication_slot(%s)", source.slot)
    await source.execute(INSERT)
    await source.disconnect()  # reports its statistics, which the resnapshot waits for

    report = await shop.succeeds("resnapshot", "--yes", "--json")

    assert json.loads(report)["published"] == 1 + is_stalled
