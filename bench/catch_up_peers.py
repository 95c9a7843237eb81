"""Catch-up into Kafka by size of transaction, against Debezium and our Go baseline."""

from statistics import median
from typing import Final
lazy from collections.abc import Sequence

from bench.catch_up import HEAD, METHOD, TRANSACTIONS, add_rows
from bench.debezium import FOR_THROUGHPUT
from bench.events import Events
from bench.go_baseline import GoBaseline, go_baseline, notes_on
from bench.headline import OURS, both_relays
from bench.laps import Course, Results, arrived, laps, panels, peak_mib, ratio
from bench.recvlogical import RecvLogical
from bench.source import Source
from bench.table import Table
lazy from bench.contestant import Contestant
lazy from bench.report import Report
lazy from bench.session import Session

_TYPICAL_ROWS: Final = 5


async def catch_up_peers(session: Session) -> None:
    """Measure each size of transaction, and compare it with the targets."""
    with both_relays(session) as (ours, *debezium):
        relays = [ours, *go_baseline(session.report), *debezium, RecvLogical()]
        async with Source("18", session.broker.address) as source:
            session.report.version("Postgres 18", source.release)
            await _catch_up(session, source, relays)


async def _catch_up(
    session: Session, source: Source, everyone: Sequence[Contestant]
) -> None:
    report, count, runs = session.report, session.options.events, session.options.runs
    notes = [METHOD, *notes_on(one.name for one in everyone)]
    table = Table(title=f"Catch-up of {count:,} events", head=HEAD, notes=notes)

    async def measure(
        label: str, events: Events, who: Sequence[Contestant], times: int = runs
    ) -> Results:
        course = Course(
            label=label,
            source=source,
            broker=session.broker,
            plugin="pgoutput",
            events=events,
        )
        return await laps(course, who, times, report)

    typical, alone = Events.about(count, _TYPICAL_ROWS), everyone[:1]
    # The broker is a JVM too, and whoever ran first would pay for its warm-up.
    await measure("warming up Kafka", Events.about(count, 1_000), alone, 2)
    compared: dict[str, Results] = {}
    with report.table(table):
        for rows in TRANSACTIONS:
            label = _label(rows)
            compared[label] = await measure(label, Events.about(count, rows), everyone)
            add_rows(table, label, compared[label])
            report.show(panels(label, compared[label]))
            _judge(report, label, compared[label])
        for label in _label(1), _label(_TYPICAL_ROWS):
            theirs = compared[label].get(GoBaseline.name, [])
            value = ratio(compared[label][OURS], theirs, "rate")
            report.target(f"{label}: rate / {GoBaseline.name}", value, least=1)
        label = f"{_label(1)}, no headers"
        results = await measure(label, Events.about(count, 1).plain(), everyone)
        add_rows(table, label, results)
        _judge(report, label, results)
        ours = compared[_label(_TYPICAL_ROWS)][OURS]
        tenth = Events.about(count // 10, _TYPICAL_ROWS)
        for label, events, what, figure in (
            ("no headers, 5,000 keys", typical.plain(), "CPU", "cpu_us"),
            ("a tenth of the backlog", tenth, "peak memory", "rss_peak_bytes"),
        ):
            results = await measure(label, events, alone)
            add_rows(table, f"{_TYPICAL_ROWS} rows, {label}", results)
            value = ratio(ours, results[OURS], figure)
            report.target(f"{what} / that with {label}", value, most=1.25)


def _label(rows: int) -> str:
    return f"{rows:,} row{'s' * (rows > 1)} per transaction"


def _judge(report: Report, label: str, results: Results) -> None:
    ours = results[OURS]
    for peer, least in ((FOR_THROUGHPUT, 2), (RecvLogical.name, 1)):
        value = ratio(ours, results.get(peer, []), "rate")
        report.target(f"{label}: rate / {peer}", value, least=least)
    shares = [
        run.cpu_s / run.walsender_cpu_s for run in arrived(ours) if run.walsender_cpu_s
    ]
    share = median(shares) if shares else None
    report.target(f"{label}: CPU / its walsender's", share, most=1.5)
    report.target(f"{label}: peak MiB", peak_mib(ours), most=100)
