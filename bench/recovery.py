"""Recovery: the rows of an outage, published from the table instead of the WAL.

The relay publishes two thirds of the rows and is stopped before the last third is
written. ``cdc resnapshot`` has to publish exactly that third. It is compared with
streaming the same rows, and with Debezium's snapshot, which does not deduplicate.

Debezium reads the whole table, so that its JVM is warm by the last rows. Its first
third counts as the whole command.
"""

import asyncio
from contextlib import ExitStack, asynccontextmanager, closing
from dataclasses import dataclass, replace
from typing import Final
lazy from collections.abc import AsyncIterator

from bench.broker import PARTITIONS, Broker, Ends
from bench.debezium import DEBEZIUM, FOR_THROUGHPUT, Debezium
from bench.events import Events
from bench.figures import spread
from bench.laps import TEMPLATE, Results, arrived, fresh_lane, peak_mib, ratio
from bench.process import Child
from bench.race import RaceFailed, Run, beginning, first_reader, warmed, whole_command
from bench.source import Source
from bench.table import Table, around, mebibytes
from bench.walferry import Walferry
from cdc.errors import RequirementMissing
lazy from bench.contestant import Contestant, Lane
lazy from bench.report import Report
lazy from bench.session import Session

_STREAMING: Final = "walferry, streaming"
_RESNAPSHOT: Final = "cdc resnapshot"
_FIRST: Final = "first snapshot"
_ROWS_PER_TRANSACTION: Final = 5
_TABLE_SIZE: Final = 3
"""In multiples of the rows that are written during the outage."""
_SETTLE_S: Final = 5.0
"""The relay samples the server's transactions every two seconds."""
_DEADLINE_S: Final = 900.0
_HEAD: Final = (
    "who",
    "whole command, rows/s",
    "last rows, rows/s",
    "us CPU a row",
    "us CPU a row, last rows",
    "drift",
    "RSS peak MiB",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Outage:
    """A stopped relay, and the rows that were written since.

    Attributes:
        ends: of the relay's topic.
        events: written during the outage.
        began: a time between the last published row and the first of these.

    """

    source: Source
    broker: Broker
    lane: Lane
    ends: Ends
    events: Events
    began: str


async def recovery(session: Session) -> None:
    """Measure each way to publish an outage's rows, and compare with the targets."""
    report, options = session.report, session.options
    events = Events.about(options.events, _ROWS_PER_TRANSACTION)
    results: Results = {}
    with ExitStack() as stack:
        debezium = None
        try:
            debezium = stack.enter_context(closing(Debezium("throughput")))
            report.version("Debezium", DEBEZIUM)
        except RequirementMissing as exc:
            report.left_out(f"Debezium: {exc} -> {exc.hint}")
        async with Source("18", session.broker.address) as source:
            report.version("Postgres 18", source.release)
            for _ in range(-(-options.runs // 2)):
                async with outage(source, session.broker, events) as staged:
                    async for run in runs_after(staged, debezium):
                        report.keep("recovery", replace(run, points=()))
                        report.say(f"{run.contestant}: {run.rate:,.0f} rows/s")
                        results.setdefault(run.contestant, []).append(run)
    summarize(report, events, results)


@asynccontextmanager
async def outage(
    source: Source, broker: Broker, events: Events
) -> AsyncIterator[Outage]:
    """Relay twice as many events as given, stop the relay, and write the given ones."""
    earlier = replace(events, count=(_TABLE_SIZE - 1) * events.count)
    await source.execute("TRUNCATE public.outbox RESTART IDENTITY")
    with fresh_lane(source, broker.address, "pgoutput") as lane:
        async with (
            broker.topics(events.topics(lane.prefix)) as ends,
            source.slot(lane.slot, lane.plugin),
        ):
            relay = Child(Walferry().command(lane), lane.folder)
            try:
                async with asyncio.timeout(_DEADLINE_S):
                    await first_reader(relay, source, lane)
                    await source.append(earlier)
                    await ends.reach(earlier.count + PARTITIONS)
                await asyncio.sleep(_SETTLE_S)
            finally:
                await asyncio.to_thread(relay.stop)
            began = (await source.execute("SELECT clock_timestamp()")).isoformat()
            async with source.slot(TEMPLATE, lane.plugin):
                await source.append(events)
                # Otherwise the first reader of the table would pay for setting hint
                # bits.
                await source.execute("VACUUM ANALYZE public.outbox")
                await source.execute("CHECKPOINT")
                yield Outage(
                    source=source,
                    broker=broker,
                    lane=lane,
                    ends=ends,
                    events=events,
                    began=began,
                )


async def runs_after(staged: Outage, debezium: Debezium | None) -> AsyncIterator[Run]:
    """Yield each contestant's run. The resnapshot is last, since it ends the outage."""
    yield await elsewhere(staged, Walferry(_STREAMING), exits=False)
    replay = ("replay", "--since", staged.began, "--yes")
    replaying = Walferry("cdc replay", arguments=replay, markers=0)
    yield await elsewhere(staged, replaying, exits=True)
    yield await whole_table(staged, Walferry(_FIRST, {"CDC_SNAPSHOT": "outbox"}))
    if debezium is not None:
        debezium.snapshot_query = "SELECT * FROM public.outbox"
        yield await whole_table(staged, debezium)
    resnapshot = Walferry(_RESNAPSHOT, arguments=("resnapshot", "--yes"))
    count = staged.events.count
    yield _exact(
        await whole_command(resnapshot, staged.lane, staged.ends, count, exits=True)
    )


async def elsewhere(staged: Outage, contestant: Contestant, *, exits: bool) -> Run:
    """Publish the outage's rows to an empty topic."""
    source, events = staged.source, staged.events
    with fresh_lane(source, staged.broker.address, "pgoutput") as lane:
        async with (
            staged.broker.topics(events.topics(lane.prefix)) as ends,
            source.copied_slot(lane.slot, of=TEMPLATE),
        ):
            run = await whole_command(contestant, lane, ends, events.count, exits=exits)
    return _exact(run)


async def whole_table(staged: Outage, contestant: Contestant) -> Run:
    """Publish all rows to an empty topic, with a contestant that creates its slot."""
    source, count = staged.source, _TABLE_SIZE * staged.events.count
    with fresh_lane(source, staged.broker.address, "pgoutput") as lane:
        try:
            async with staged.broker.topics(staged.events.topics(lane.prefix)) as ends:
                run = await whole_command(contestant, lane, ends, count, exits=False)
        finally:
            await source.drop(lane.slot)
    return _exact(run)


def _exact(run: Run) -> Run:
    if run.repeated:
        raise RaceFailed(f"{run.contestant}: {run.repeated} repeated")
    return run


def summarize(report: Report, events: Events, results: Results) -> None:
    """Add the recovery results, and whether they meet their targets, to a report."""
    last_rows = events.count // 2
    ends: Results = {
        name: [warmed(run, 1 - last_rows / run.events) for run in arrived(runs)]
        for name, runs in results.items()
    }
    title = f"Recovery of {events.count:,} rows, after twice as many were published"
    note = (
        f"The last rows are the last {last_rows:,}. The first snapshot and Debezium"
        f" publish all {_TABLE_SIZE * events.count:,} rows; Debezium's whole command"
        f" ends at row {events.count:,}. Drift is the last quarter's rate over the"
        " third's."
    )
    with report.table(Table(title=title, head=_HEAD, notes=[note])) as table:
        for name, runs in results.items():
            wholes, last = arrived(runs), arrived(ends[name])
            if name == FOR_THROUGHPUT:
                wholes = [beginning(run, 1 / _TABLE_SIZE) for run in wholes]
            table.add(
                name,
                around(spread([run.rate for run in wholes])),
                around(spread([run.rate for run in last])),
                around(spread([run.cpu_us for run in wholes])),
                around(spread([run.cpu_us for run in last])),
                around(spread([run.drift for run in wholes])),
                mebibytes(max(run.rss_peak_bytes for run in wholes)),
            )
    whole = ratio(results[_RESNAPSHOT], results[_STREAMING], "rate")
    report.target("resnapshot, whole command: rate / streaming", whole, least=0.667)
    warm = ratio(ends[_RESNAPSHOT], ends.get(FOR_THROUGHPUT, []), "rate")
    report.target("resnapshot, last rows: rate / Debezium's snapshot", warm, least=2)
    report.target("resnapshot: peak MiB", peak_mib(results[_RESNAPSHOT]), most=150)
