"""A resnapshot publishes the missed rows, and no others."""

import asyncio
from typing import Any
lazy from collections.abc import Awaitable, Callable

import pytest

from cdc.errors import OperatorNeeded, RequirementMissing, StreamLost
from cdc.outbox import Columns, Event, EventBatch, TableName
from cdc.position import Position, SourceMismatch, parse
from cdc.sources.slot.recovery.resnapshot import Resnapshot, ResnapshotRequest
from cdc.testing import FaultScript, MemoryPositions, MemorySink
from tests.relays.in_process import relay_source, running
from tests.servers.postgres import Source, connect
from tests.waiting import eventually
from walferry_base.errors import SlotBusy, SlotNotReady
lazy from cdc.local import LocalPostgres
lazy from cdc.relay.config import RelayConfig
lazy from cdc.sinks import Delivery


@pytest.fixture
async def outbox(source: Source) -> Source:
    await source.create_outbox()
    return source


def resnapshot_of(
    source: RelayConfig, sink: MemorySink, store: MemoryPositions, **request: Any
) -> Resnapshot:
    asked: dict[str, Any] = {"bounds": {}, "may_drop": True} | request
    sink.positions = store
    return Resnapshot(source, sink, ResnapshotRequest(**asked), lambda _progress: None)


def stored(store: MemoryPositions) -> Position:
    (kept,) = store.kept.values()
    return parse(kept.document)


async def streamed(
    source: Source, relay: RelayConfig, sink: MemorySink, store: MemoryPositions
) -> None:
    """Run the relay until it has delivered everything and sampled transactions."""

    async def has_horizon() -> bool:
        # The horizon advances once an event follows a sample.
        await source.insert_event(key="on its way")
        return stored(store).coverage.horizon is not None

    async with running(relay, sink, store=store):
        await eventually(has_horizon, 20.0, what="a horizon")
        await sink.wait_for(await count(source))


async def count(source: Source) -> int:
    return int(await source.value("SELECT count(*) FROM outbox"))


async def ids(source: Source) -> list[str]:
    return [str(row["id"]) for row in await source.fetch("SELECT id FROM outbox")]


def replayed(events: list[Event]) -> list[Event]:
    return [event for event in events if "cdc.replay" in dict(event.headers)]


async def test_a_dry_run_counts_and_changes_nothing(outbox: Source) -> None:
    relay = relay_source(outbox)
    sink, store = MemorySink(), MemoryPositions()
    await outbox.insert_event()
    await streamed(outbox, relay, sink, store)
    await outbox.drop_slot()
    await outbox.insert_event(key="missed")
    before, written = list(sink.events), len(store.written)

    made = resnapshot_of(relay, sink, store, dry_run=True)
    report = await made.run()

    assert report.progress.published == 1
    assert sink.events == before
    assert len(store.written) == written
    assert await outbox.slot_row() is None


async def test_existing_slot_is_dropped_only_with_confirmation(outbox: Source) -> None:
    relay = relay_source(outbox)
    sink, store = MemorySink(), MemoryPositions()
    await outbox.insert_event()
    await streamed(outbox, relay, sink, store)
    row = await outbox.slot_at_rest()

    for _ in range(2):  # a refused attempt does not count as confirmation
        with pytest.raises(OperatorNeeded) as refused:
            await resnapshot_of(relay, sink, store, may_drop=False).run()
        assert "--yes" in refused.value.hint

    assert await outbox.slot_row() == row


async def test_resnapshot_is_refused_while_a_relay_streams(
    outbox: Source, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cdc.sources.slot.recovery.resnapshot.LOCK_WAIT_S", 0.3)
    relay = relay_source(outbox)
    sink, store = MemorySink(), MemoryPositions()
    async with running(relay, sink, store=store):
        with pytest.raises(SlotBusy, match="is already running: pid"):
            await resnapshot_of(relay, sink, store).run()
    assert await outbox.slot_row() is not None


async def test_crashed_resnapshot_is_resumed(outbox: Source) -> None:
    relay = relay_source(outbox)
    sink, store = MemorySink(), MemoryPositions()
    await outbox.insert_event()
    await streamed(outbox, relay, sink, store)
    await outbox.drop_slot()
    for number in range(5):
        await outbox.insert_event(key=f"missed-{number}")
    broken = MemorySink(FaultScript(lose_answer={0: StreamLost("lock lost")}))
    broken.events = list(sink.events)
    with pytest.raises(StreamLost):
        await resnapshot_of(relay, broken, store).run()
    assert stored(store).recovery.unfinished is not None

    # The first attempt created this slot, so it is dropped without confirmation.
    again = resnapshot_of(relay, broken, store, may_drop=False)
    report = await again.run()

    assert report.progress.published == 0  # only the acknowledgement had been lost
    assert stored(store).recovery.unfinished is None
    counts = [event.event_id for event in broken.events]
    assert sorted(counts) == sorted(await ids(outbox))


async def test_slot_recreated_by_someone_else_is_not_dropped_without_confirmation(
    outbox: Source,
) -> None:
    """It has never been read, but its owner still needs its WAL."""
    relay = relay_source(outbox)
    sink, store = MemorySink(), MemoryPositions()
    await outbox.insert_event()
    await streamed(outbox, relay, sink, store)
    await outbox.drop_slot()
    await outbox.insert_event(key="missed")
    broken = MemorySink(FaultScript(lose_answer={0: StreamLost("lock lost")}))
    with pytest.raises(StreamLost):
        await resnapshot_of(relay, broken, store).run()
    await outbox.drop_slot()
    await outbox.create_slot()
    theirs = await outbox.slot_row()

    for _ in range(2):
        with pytest.raises(OperatorNeeded, match="exists"):
            await resnapshot_of(
                relay, broken, store, may_drop=False, is_automatic=True
            ).run()

    assert await outbox.slot_row() == theirs


async def test_bounds_are_required_without_a_stored_position(
    outbox: Source,
) -> None:
    await outbox.drop_slot()
    await outbox.insert_event()
    relay = relay_source(outbox)
    sink, store = MemorySink(), MemoryPositions()
    with pytest.raises(RequirementMissing) as refused:
        await resnapshot_of(relay, sink, store).run()
    assert "--since" in refused.value.hint

    await resnapshot_of(relay, sink, store, bounds={"all": ""}).run()

    assert [event.event_id for event in sink.events] == await ids(outbox)


@pytest.mark.slow
async def test_rows_of_a_savepoint_of_an_open_transaction_are_not_lost(
    outbox: Source,
) -> None:
    """A row's own xid lies above the horizon although its transaction began before."""
    relay = relay_source(outbox)
    sink, store = MemorySink(), MemoryPositions()
    insert = (
        "INSERT INTO outbox (aggregatetype, aggregateid, type)"
        " VALUES ('order', 'held', 't') RETURNING id"
    )
    async with await connect(outbox.dsn) as held, held.transaction():
        await held.execute("SELECT pg_current_xact_id()")
        async with held.transaction():
            cursor = await held.execute(insert)
            row = await cursor.fetchone()
        for number in range(3):
            await outbox.insert_event(key=f"{number}")
        await streamed(outbox, relay, sink, store)
        # The slot is gone before the transaction commits.
        await outbox.drop_slot()
    assert row is not None

    await resnapshot_of(relay, sink, store).run()

    assert str(row["id"]) in {event.event_id for event in sink.events}
    assert sorted(event.event_id for event in sink.events) == sorted(await ids(outbox))


async def test_transactions_that_block_slot_creation_are_named(
    outbox: Source,
) -> None:
    relay = relay_source(outbox)
    sink, store = MemorySink(), MemoryPositions()
    await outbox.insert_event()
    await streamed(outbox, relay, sink, store)
    await outbox.drop_slot()
    async with await connect(outbox.dsn) as held, held.transaction():
        await held.execute("SELECT pg_current_xact_id()")
        with pytest.raises(SlotNotReady) as late:
            await resnapshot_of(relay, sink, store, slot_timeout_s=1.0).run()
        pid = held.info.backend_pid
    assert str(pid) in late.value.hint
    assert await outbox.slot_row() is None

    await resnapshot_of(relay, sink, store).run()


async def test_old_slot_is_kept_until_a_new_one_can_be_created(outbox: Source) -> None:
    """An attempt that a long transaction blocks does not lose the slot's events."""
    relay = relay_source(outbox)
    sink, store = MemorySink(), MemoryPositions()
    await outbox.insert_event()
    await streamed(outbox, relay, sink, store)
    slot, known = await outbox.slot_at_rest(), stored(store)
    async with await connect(outbox.dsn) as held, held.transaction():
        await held.execute("SELECT pg_current_xact_id()")
        with pytest.raises(SlotNotReady) as late:
            await resnapshot_of(relay, sink, store, slot_timeout_s=1.0).run()
        pid = held.info.backend_pid

    assert str(pid) in late.value.hint
    assert await outbox.slot_row() == slot
    assert stored(store) == known
    await resnapshot_of(relay, sink, store).run()


async def test_snapshot_and_stream_meet_without_gap_or_overlap(
    outbox: Source,
) -> None:
    """Half-second transactions with savepoints run throughout."""
    relay = relay_source(outbox)
    sink, store = MemorySink(), MemoryPositions()
    await outbox.insert_event()
    await streamed(outbox, relay, sink, store)
    await outbox.drop_slot()
    stopping = asyncio.Event()

    async def write(number: int) -> None:
        async with await connect(outbox.dsn) as link:
            turn = 0
            while not stopping.is_set():
                turn += 1
                async with link.transaction():
                    await link.execute(INSERT, (f"{number}-{turn}-a",))
                    async with link.transaction():
                        await link.execute(INSERT, (f"{number}-{turn}-b",))
                    await link.execute(
                        "SELECT pg_sleep(%s)", (0.01 + 0.1 * (number % 5),)
                    )
                    await link.execute(INSERT, (f"{number}-{turn}-c",))

    async with asyncio.TaskGroup() as group:
        writers = [group.create_task(write(number)) for number in range(8)]
        before = await count(outbox)
        await eventually(lambda: grown(outbox, before + 50), 20.0)
        await resnapshot_of(relay, sink, store).run()
        async with running(relay, sink, store=store):
            more = await count(outbox)
            await eventually(lambda: grown(outbox, more + 50), 20.0)
            stopping.set()
            await asyncio.wait(writers)
            await sink.wait_for(await count(outbox))
    assert sorted(event.event_id for event in sink.events) == sorted(await ids(outbox))


INSERT = "INSERT INTO outbox (aggregatetype, aggregateid, type) VALUES ('o', %s, 't')"


async def grown(source: Source, size: int) -> bool:
    return await count(source) >= size


@pytest.mark.parametrize("version", ["15", "18"])
@pytest.mark.slow
async def test_stream_duplicates_are_dropped_if_no_snapshot_can_be_exported(
    private_postgres: Callable[..., LocalPostgres],
    source_of: Callable[..., Awaitable[Source]],
    version: str,
) -> None:
    """More subtransactions are open than an exported snapshot can hold."""
    server = private_postgres(version, settings={"max_connections": "25"})
    source = await source_of(version, "pgoutput", server=server)
    await source.create_outbox()
    relay = relay_source(source)
    sink, store = MemorySink(), MemoryPositions()
    await streamed(source, relay, sink, store)
    await source.drop_slot()
    stopping = asyncio.Event()

    async def write(number: int) -> None:
        async with await connect(source.dsn) as link:
            turn = 0
            while not stopping.is_set():
                turn += 1
                async with link.transaction():
                    for step in range(60):
                        async with link.transaction():
                            await link.execute(INSERT, (f"{number}-{turn}-{step}",))
                    await link.execute(
                        "SELECT pg_sleep(%s)", (0.1 + 0.1 * (number % 4),)
                    )

    async with asyncio.TaskGroup() as group:
        writers = [group.create_task(write(number)) for number in range(8)]
        before = await count(source)
        await eventually(lambda: grown(source, before + 500), 30.0)
        for _ in range(10):  # with lucky timing, the server can export one anyway
            await resnapshot_of(relay, sink, store).run()
            if stored(store).recovery.overlap is not None:
                break
        assert stored(store).recovery.overlap is not None, (
            "the server always exported one"
        )
        async with running(relay, sink, store=store):
            more = await count(source)
            await eventually(lambda: grown(source, more + 500), 30.0)
            stopping.set()
            await asyncio.wait(writers)
            await sink.wait_for(await count(source), limit_s=30.0)
            await eventually(lambda: stored(store).recovery.overlap is None, 10.0)
    assert sorted(event.event_id for event in sink.events) == sorted(await ids(source))


@pytest.mark.slow
async def test_publication_change_during_a_resnapshot_is_detected(
    source_of: Callable[..., Awaitable[Source]],
) -> None:
    """Publishing may take hours, and the new slot lacks the omitted rows."""
    outbox = await source_of()
    await outbox.create_outbox()

    class Busy(MemorySink):
        async def publish(self, batch: EventBatch) -> Delivery:
            if replayed(list(batch.events)) and not is_changed:
                is_changed.append(True)
                await outbox.execute("ALTER PUBLICATION walferry DROP TABLE outbox")
                await outbox.insert_event(key="between")
                await outbox.execute("ALTER PUBLICATION walferry ADD TABLE outbox")
            return await super().publish(batch)

    is_changed: list[bool] = []
    sink, store, relay = Busy(), MemoryPositions(), relay_source(outbox)
    await streamed(outbox, relay, sink, store)
    await outbox.drop_slot()
    await outbox.insert_event(key="missed")

    with pytest.raises(SourceMismatch, match="removed and added again"):
        await resnapshot_of(relay, sink, store).run()

    # The relay reports the gap again, and the next resnapshot recovers the row.
    with pytest.raises(SourceMismatch, match="removed and added again"):
        async with running(relay, sink, store=store):
            pass
    await resnapshot_of(relay, sink, store).run()
    assert sorted(event.event_id for event in sink.events) == sorted(await ids(outbox))


async def test_row_is_published_even_if_another_table_had_the_same_id(
    source: Source,
) -> None:
    """The missing row has the same id as a published row of another table."""
    names = ("orders_outbox", "bills_outbox")
    for name in names:
        await source.execute(
            f"CREATE TABLE {name} (id bigserial PRIMARY KEY, aggregatetype text,"
            " aggregateid text, type text, payload jsonb)"
        )
        # Otherwise the resnapshot waits ten seconds for statistics on deleted rows.
        await source.execute(f"TRUNCATE {name}")
    await source.execute(
        f"CREATE PUBLICATION {source.publication} FOR TABLE orders_outbox, bills_outbox"
    )
    await source.create_slot()
    tables = tuple(TableName("public", name) for name in names)
    relay = relay_source(source, tables=tables, columns=Columns())
    sink, store = MemorySink(), MemoryPositions()
    insert = (
        "INSERT INTO {} (aggregatetype, aggregateid, type) VALUES ('order', '{}', 't')"
    )
    async with running(relay, sink, store=store):
        await source.execute(insert.format("orders_outbox", "published"))
        await sink.wait_for(1)
    await source.drop_slot()
    await source.execute(insert.format("bills_outbox", "missed"))

    await resnapshot_of(relay, sink, store).run()

    assert b"missed" in [event.key for event in sink.events]
