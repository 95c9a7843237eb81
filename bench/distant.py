"""A distant Kafka: catch-up against Debezium, and latency against a dual write."""

from dataclasses import replace
from typing import Final
lazy from collections.abc import Sequence

from bench import latency
from bench.catch_up import HEAD, METHOD, add_rows
from bench.debezium import FOR_THROUGHPUT
from bench.dual_write import DualWrite
from bench.events import Events
from bench.headline import OURS, both_relays
from bench.laps import TEMPLATE, Course, peak_mib, ratio, reruns
from bench.source import Source
from bench.steady import Load
from bench.table import Table
lazy from bench.contestant import Contestant
lazy from bench.session import Session

LINKS: Final = ((2, 6), (2, 200), (20, 6), (20, 1), (70, 6))
"""(round trip in milliseconds, partitions)"""
_LATENCY_LINKS_MS: Final = (20, 70)


async def distant(session: Session) -> None:
    """Measure both with default settings; consumers bypass the link."""
    with both_relays(session) as relays:
        async with Source("18", session.broker.address) as source:
            session.report.version("Postgres 18", source.release)
            await _latency(session, source, relays[0])
            async with source.slot(TEMPLATE, "pgoutput"):
                await _catch_up(session, source, relays)


async def _catch_up(
    session: Session, source: Source, relays: Sequence[Contestant]
) -> None:
    report, options = session.report, session.options
    course = Course(
        label="warming up Kafka",
        source=source,
        broker=session.broker,
        plugin="pgoutput",
        events=Events.about(options.events, 5),
    )
    end = await source.fill(course.events)
    await reruns(course, relays[:1], 1, report, end)
    title = f"Catch-up of {options.events:,} events into a distant Kafka"
    with report.table(Table(title=title, head=HEAD, notes=[METHOD])) as table:
        for ms, partitions in LINKS:
            label = f"{ms} ms, {partitions} partition{'s' * (partitions > 1)}"
            course = replace(course, label=label, partitions=partitions)
            async with session.broker.distant(ms / 1000):
                results = await reruns(course, relays, options.runs, report, end)
            add_rows(table, label, results)
            value = ratio(results[OURS], results.get(FOR_THROUGHPUT, []), "rate")
            report.target(f"{label}: rate / {FOR_THROUGHPUT}", value, least=2)
            report.target(f"{label}: peak MiB", peak_mib(results[OURS]), most=150)


async def _latency(session: Session, source: Source, relay: Contestant) -> None:
    report, seconds = session.report, session.options.seconds / 2
    load = Load(per_second=1_000, rows=1, seconds=seconds, warm_up_s=seconds / 2)
    for ms in _LATENCY_LINKS_MS:
        title = f"Latency at {load.per_second:,} commits/s over {ms} ms"
        with report.table(Table(title=title, head=latency.HEAD)) as table:
            async with session.broker.distant(ms / 1000):
                times = await latency.steady_laps(
                    session, source, [relay, DualWrite()], load
                )
            latency.add_rows(table, load, times)
        value = latency.consumed_ratio(times[OURS], times[DualWrite.name], "p50")
        report.target(f"{title}: p50 / {DualWrite.name}", value, most=1.25)
