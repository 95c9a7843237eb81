"""Recovery: the rows of an outage, published from the table instead of the WAL.

The relay publishes two thirds of the rows and is stopped before the last third is
written. ``cdc resnapshot`` has to publish exactly that third. It is compared with
streaming the same rows, and with Debezium's snapshot of them, which does not
deduplicate.
"""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, asynccontextmanager, closing
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from bench.broker import PARTITIONS
from bench.debezium import DEBEZIUM, Debezium
from bench.events import Events
from bench.figures import spread
from bench.laps import TEMPLATE, Results, arrived, fresh_lane, peak_mib, ratio
from bench.process import Child
from bench.race import RaceFailed, first_reader, warmed, whole_command
from bench.source import Source
from bench.table import Table, around, mebibytes
from bench.walferry import Walferry
from cdc.errors import RequirementMissing

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from bench.broker import Broker, Ends
    from bench.race import Contestant, Lane, Run
    from bench.report import Report
    from bench.session import Session

_STREAMING: Final = "walferry, streaming"
_RESNAPSHOT: Final = "cdc resnapshot"
_THEIRS: Final = "Debezium, tuned"
_ROWS_PER_TRANSACTION: Final = 5
_SETTLE_S: Final = 5.0
"""The relay samples the server's transactions every two seconds."""
_DEADLINE_S: Final = 900.0
_HEAD: Final = (
    "who",
    "whole command, rows/s",
    "second half, rows/s",
    "us CPU a row",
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
            debezium = stack.enter_context(closing(Debezium(is_tuned=True)))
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
    earlier = replace(events, count=2 * events.count)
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
    if debezium is not None:
        debezium.snapshot_query = (
            f"SELECT * FROM public.outbox WHERE created_at >= '{staged.began}'"
        )
        yield await elsewhere(staged, debezium, exits=False)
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
    # Debezium goes on to stream the same rows from its slot.
    return run if isinstance(contestant, Debezium) else _exact(run)


def _exact(run: Run) -> Run:
    if run.repeated:
        raise RaceFailed(f"{run.contestant}: {run.repeated} repeated")
    return run


def summarize(report: Report, events: Events, results: Results) -> None:
    """Add the table and the targets to a report."""
    halves: Results = {
        name: [warmed(run, 0.5) for run in arrived(runs)]
        for name, runs in results.items()
    }
    title = f"Recovery of {events.count:,} rows, after twice as many were published"
    with report.table(Table(title=title, head=_HEAD)) as table:
        for name, runs in results.items():
            table.add(
                name,
                around(spread([run.rate for run in arrived(runs)])),
                around(spread([run.rate for run in arrived(halves[name])])),
                around(spread([run.cpu_us for run in arrived(runs)])),
                mebibytes(max(run.rss_peak_bytes for run in arrived(runs))),
            )
    whole = ratio(results[_RESNAPSHOT], results[_STREAMING], "rate")
    report.target("resnapshot, whole command: rate / streaming", whole, least=0.667)
    half = ratio(halves[_RESNAPSHOT], halves.get(_THEIRS, []), "rate")
    report.target("resnapshot, second half: rate / Debezium's snapshot", half, least=2)
    report.target("resnapshot: peak MiB", peak_mib(results[_RESNAPSHOT]), most=150)
