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
DROP_SLOT = (
    "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots"
    " WHERE NOT active"
)


@pytest.mark.parametrize("is_stalled", [False, True], ids=["idle", "stalled"])
async def test_slot_lost_after_a_restart_is_recovered_without_duplicates(
    private_postgres, source_of, tmp_path, monkeypatch, is_stalled
):
    """The position table is the one store that an idle relay does not write to."""
    (tmp_path / "custom.py").write_text(CUSTOM_SINK)
    stalled = CUSTOM_SINK.replace("sleep(0)", "sleep(3600)")
    (tmp_path / "stalled.py").write_text(stalled)
    monkeypatch.chdir(tmp_path)
    server = private_postgres("15")
    source = await source_of("15", server=server)
    await source.create_outbox(UNDATED)
    shop = FileRelay(
        source=source, path=tmp_path / "events", overrides={"CDC_SINK": "custom:Sink"}
    )
    await shop.succeeds("init")

    async def exceeds(field, least):
        query = "SELECT (position ->> %s::text)::int8 FROM walferry_position"
        return (await source.value(query, field) or 0) > least

    async with shop.process() as relay:
        await relay.streaming()
        xid = await source.value(INSERT)
        await eventually(lambda: exceeds("horizon", xid))
        assert await relay.stop() == 0
    now_us = await source.value("SELECT (extract(epoch FROM now()) * 1e6)::int8")
    await source.disconnect()
    # A crash may move the slot back, so that the stream has to find the last event.
    await asyncio.to_thread(server.restart, "immediate")
    changes = {"CDC_SINK": "stalled:Sink"} if is_stalled else {}
    if is_stalled:
        await source.execute(INSERT)

    async with shop.process(**changes) as relay:
        await eventually(lambda: exceeds("server_started_us", now_us))
        relay.signal(signal.SIGKILL)
    await eventually(lambda: source.fetch(DROP_SLOT))
    await source.execute(INSERT)
    await source.disconnect()  # reports its statistics, which the resnapshot waits for

    report = await shop.succeeds("resnapshot", "--yes", "--json")

    assert json.loads(report)["published"] == 1 + is_stalled
