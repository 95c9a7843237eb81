"""Automatic recovery from a lost slot, and what it reports to the operator."""

import asyncio
lazy from collections.abc import Awaitable, Callable
lazy from pathlib import Path

import pytest

from cdc.position import parse
from cdc.sources.slot.recovery.resnapshot import Resnapshot, ResnapshotRequest
from cdc.testing import FaultScript, MemoryPositions, MemorySink
from tests.relays.in_process import relay_source, running
from tests.relays.to_file import FileRelay
from tests.waiting import eventually
from walferry_base.errors import ServerUnavailable
lazy from tests.relays.process import RelayProcess
lazy from tests.servers.postgres import Source

pytestmark = pytest.mark.postgres


async def shows_outage(relay: RelayProcess, begins: str) -> str:
    """Return the remedy of the alarm that reports where the outage began."""
    alarm = await relay.logged(event="alarm_raised", alarm="outage")
    assert begins in alarm["detail"]
    assert begins in (await relay.status())["outage"]
    assert await relay.metric("walferry_outage_seconds") > 0
    remedy: str = alarm["remedy"]
    return remedy


async def test_outage_is_reported_until_it_is_accepted(
    source: Source, tmp_path: Path
) -> None:
    """Log, alarm, status and metric show its LSNs and times, even after a restart."""
    await source.create_outbox()
    shop = FileRelay(source=source, path=tmp_path / "events")

    def process() -> RelayProcess:
        return shop.process(
            CDC_ON_SLOT_LOSS="resnapshot",
            CDC_ALARMS__INTERVAL_S="1",
            CDC_RETENTION__KEEP_S="1h",
        )

    await shop.run_once()
    begins = str(shop.position().end_lsn)
    await source.drop_slot()
    await source.insert_event(key="inserted and deleted again")
    await source.execute("DELETE FROM outbox")
    missed = await source.insert_event(key="missed")
    async with process() as relay:
        await relay.streaming()
        await shop.has(missed)
        line = await relay.logged(event="outage_left")
        assert begins in line["window"]
        await shows_outage(relay, begins)
        assert await relay.stop() == 0
    async with process() as relay:
        await relay.streaming()
        remedy = await shows_outage(relay, begins)

        await shop.follow(remedy)

        await relay.streaming()
        assert (await relay.status())["outage"] == ""
        assert await relay.metric("walferry_outage_seconds") == 0
        await shop.has(await source.insert_event(key="after"))
        assert await relay.stop() == 0
    assert len(shop.ids()) == len(set(shop.ids()))


async def test_rows_that_cdc_prune_has_deleted_raise_no_alarm(source_of, tmp_path):
    """It runs from cron, and a rollback leaves a hole in ``seq`` without a slot."""
    source = await source_of("18")
    shop = FileRelay(source=source, path=tmp_path / "events")
    await shop.succeeds("init", "--yes")
    async with shop.process() as relay:
        await shop.has(await source.insert_event())
        xid = await source.value("SELECT xmin::text::int8 FROM outbox")

        async def is_prunable():
            await source.execute("SELECT pg_logical_emit_message(true, '', '')")
            return (shop.position().coverage.horizon or 0) > xid

        await eventually(is_prunable, 30)
        assert await relay.stop() == 0
    await shop.succeeds("prune", "--keep", "0s", "--yes")
    assert await source.value("SELECT count(*) FROM outbox") == 0
    left_at = shop.position().end_lsn
    await source.drop_slot()
    await source.execute("SELECT nextval('outbox_seq_seq')")
    missed = await source.insert_event()

    async with shop.process(CDC_ON_SLOT_LOSS="resnapshot") as relay:
        await relay.streaming()
        assert shop.position().losses.outage is None
        assert str(left_at) in (await relay.logged(event="outage_covered"))["window"]
        await shop.has(missed)


async def test_a_resnapshot_that_loses_its_lock_ends_at_once(
    source_of: Callable[..., Awaitable[Source]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another relay may have taken over, so it stops publishing and drops no slot."""
    monkeypatch.setattr("cdc.relay.lock.IDLE_LIMIT_S", 2)
    source = await source_of()
    await source.create_outbox()
    relay = relay_source(source)
    sink, store = MemorySink(FaultScript(hold={1})), MemoryPositions()
    async with running(relay, sink, store=store):
        await source.insert_event()
        await sink.wait_for(1)
    await source.drop_slot()
    missed = await source.insert_event(key="missed")

    is_publishing = asyncio.Event()

    async def cut_lock() -> None:
        await is_publishing.wait()
        await source.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_locks"
            " WHERE locktype = 'advisory' AND granted"
        )

    made = Resnapshot(
        relay,
        sink,
        ResnapshotRequest(bounds={}, may_drop=True),
        lambda _progress: is_publishing.set(),
    )
    async with asyncio.TaskGroup() as group:
        group.create_task(cut_lock())
        with pytest.raises(
            ServerUnavailable, match="this relay has lost its leader lock"
        ):
            await made.run()

    (kept,) = store.kept.values()
    assert parse(kept.document).recovery.unfinished is not None
    assert missed not in [event.event_id for event in sink.events]
