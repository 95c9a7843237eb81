"""Background pruning deletes only acknowledged rows, and never stops the relay."""

import asyncio
from contextlib import asynccontextmanager
lazy from collections.abc import AsyncIterator, Awaitable, Callable

import pytest
from pydantic import SecretStr
from structlog.testing import capture_logs

from cdc.parking.log import ParkedLog
from cdc.parking.outcomes import Outcomes
from cdc.retention import Pruning, Retention
from cdc.testing import FaultScript, MemorySink
from tests.integration.retention.pruning import HOUR, INSERT, TABLES, certain, count
from tests.relays.in_process import relay_source, running
from tests.waiting import eventually
from walferry_base.postgres import Target
lazy from cdc.position import Position
lazy from tests.servers.postgres import Source

AT_ONCE = Retention(keep_s=0.0001)
# Pruning pauses nine times as long as the server worked for it, so on a busy machine a
# round takes ten seconds instead of one.
SOME_ROUNDS_S = 120.0


@asynccontextmanager
async def pruning(
    source: Source, retention: Retention, position: Callable[[], Position | None]
) -> AsyncIterator[None]:
    """Prune continuously during the block; fail if the task ends."""
    pruner = Pruning(
        Target(dsn=SecretStr(source.dsn)),
        TABLES,
        retention,
        interval_s=0.05,
        outcomes=lambda: Outcomes(position(), ParkedLog("shop")),
    )
    task = asyncio.create_task(pruner.run())
    try:
        yield
        assert not task.done()
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def test_pruning_waits_for_a_known_safe_xid_and_survives_a_failure(
    outbox: Source,
) -> None:
    """First there is no horizon, then the table is missing, then it is back."""
    await outbox.execute(INSERT, "2 hours", 50)
    known: list[Position | None] = [None]
    position = await certain(outbox)
    with capture_logs() as logs:
        async with pruning(outbox, HOUR, lambda: known[-1]):
            await outbox.execute("ALTER TABLE outbox RENAME TO away")
            assert logs == []
            known.append(position)
            await eventually(
                lambda: any(log["event"] == "prune_failed" for log in logs),
                what="the failure is told",
            )
            await outbox.execute("ALTER TABLE away RENAME TO outbox")

            async def is_empty() -> bool:
                return await count(outbox) == 0

            await eventually(is_empty, what="the rows are deleted")
            await eventually(
                lambda: any(log["event"] == "pruned" for log in logs),
                what="what was deleted is told",
            )
    (told,) = [log for log in logs if log["event"] == "pruned"]
    assert told["deleted"] == 50


async def test_lasting_warning_is_logged_once(plain: Source) -> None:
    await plain.execute("ALTER TABLE outbox ALTER created_at DROP NOT NULL")
    await plain.execute(INSERT, "2 hours", 1)
    await plain.execute("UPDATE outbox SET created_at = NULL")
    position = await certain(plain)
    rounds = []

    def asked() -> Position:
        rounds.append(position)
        return position

    with capture_logs() as logs:
        async with pruning(plain, HOUR, asked):
            await eventually(lambda: len(rounds) > 3, what="three rounds")
    (told,) = [log for log in logs if log["event"] == "prune_warning"]
    assert "no age" in told["reason"]


async def test_nothing_is_pruned_on_another_server(
    source_of: Callable[..., Awaitable[Source]],
) -> None:
    """A promoted standby or a restored volume reuses transaction ids.

    A relay that was frozen, or whose address now leads there, has not noticed yet.
    """
    source, elsewhere = await source_of("18"), await source_of("15")
    await source.create_outbox()
    await source.execute(INSERT, "2 hours", 3)
    started_us = (await certain(elsewhere)).identity.server_started_us
    position = (await certain(source)).with_identity(server_started_us=started_us)

    with capture_logs() as logs:
        async with pruning(source, HOUR, lambda: position):
            await eventually(lambda: len(logs) > 0, what="a round")

    assert "not the server that the relay streams from" in logs[0]["reason"]
    assert await count(source) == 3


@pytest.mark.parametrize("major", ["15", "18"])
async def test_unacknowledged_rows_are_never_pruned(
    source_of: Callable[..., Awaitable[Source]], major: str
) -> None:
    """Acknowledgements are withheld for hundreds of rows, then resume."""
    source = await source_of(major, "pgoutput")
    await source.create_outbox()
    script = FaultScript()
    sink = MemorySink(script)
    inserted = set[str]()

    async def insert(key: str) -> None:
        inserted.add(await source.insert_event("order", key))

    async def all_but_later_ones_are_deleted() -> bool:
        # The horizon advances only while WAL is written.
        await insert("later")
        query = "SELECT count(*) = 0 FROM outbox WHERE aggregateid <> 'later'"
        return bool(await source.value(query))

    async def much_is_withheld() -> bool:
        await insert("withheld")
        return len(inserted) > len(sink.events) + 300

    async with (
        running(relay_source(source), sink) as session,
        pruning(source, AT_ONCE, lambda: session.trusted_position),
    ):
        await insert("first")
        await eventually(
            all_but_later_ones_are_deleted, SOME_ROUNDS_S, what="it prunes"
        )

        script.hold.update(range(100_000))
        # This takes longer than the interval between two of the relay's samples.
        await eventually(much_is_withheld, 30.0, what="much is withheld")
        there = {row["id"] for row in await source.fetch("SELECT id::text FROM outbox")}
        assert inserted - {event.event_id for event in sink.events} <= there

        script.hold.clear()
        sink.release()
        await eventually(
            all_but_later_ones_are_deleted, SOME_ROUNDS_S, what="it goes on"
        )
        await sink.wait_for(len(inserted))
    assert {event.event_id for event in sink.events} == inserted


async def test_a_table_stays_small_under_a_writer(
    source_of: Callable[..., Awaitable[Source]],
) -> None:
    """Several times its maximum size passes through it."""
    source = await source_of("18", "pgoutput")
    await source.create_outbox()
    await source.execute("CREATE INDEX ON outbox (created_at)")
    sink = MemorySink()
    written, largest = 0, 0
    async with (
        running(relay_source(source), sink) as session,
        pruning(source, AT_ONCE, lambda: session.trusted_position),
    ):

        async def is_through() -> bool:
            nonlocal written, largest
            await source.execute(INSERT, "0 s", 5)
            written += 5
            there = await count(source)
            largest = max(largest, there)
            # The table has been emptied several times.
            return written > 4 * largest and written >= 1000

        await eventually(
            is_through, SOME_ROUNDS_S, what="four times its largest size is written"
        )
        await sink.wait_for(written, limit_s=30.0)
