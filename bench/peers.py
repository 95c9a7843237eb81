"""Peers: our Go baseline, Debezium and walbox, on the same slot and the same Kafka.

Each is optional: an unavailable peer is reported, and the others still run.
"""

from contextlib import ExitStack, closing
lazy from collections.abc import Sequence

from bench.catch_up import HEAD, TRANSACTIONS, add_rows
from bench.debezium import CONNECT, DEBEZIUM, Debezium
from bench.events import Events
from bench.go_baseline import go_baseline, notes_on
from bench.laps import Course, laps, panels
from bench.source import Source
from bench.table import Table
from bench.walbox import WALBOX, Walbox
from bench.walferry import Walferry
from cdc.errors import RequirementMissing
lazy from bench.contestant import Contestant
lazy from bench.session import Session

_SLOW = 10
"""A peer that handles one transaction at a time gets this many times fewer events."""


async def peers(session: Session) -> None:
    """Race every peer that is available, including Debezium with its defaults."""
    report = session.report
    with ExitStack() as stack:
        debezium: list[Debezium] = []
        walbox: list[Contestant] = []
        try:
            debezium += (
                stack.enter_context(closing(Debezium(tuning)))
                for tuning in (None, "throughput")
            )
            report.version("Debezium", DEBEZIUM)
            report.version("Kafka Connect", CONNECT)
        except RequirementMissing as exc:
            report.left_out(f"Debezium: {exc} -> {exc.hint}")
        try:
            walbox.append(Walbox())
            report.version("walbox", WALBOX)
        except RequirementMissing as exc:
            report.left_out(f"walbox: {exc} -> {exc.hint}")
        quick = [*go_baseline(report), *debezium]
        async with Source("18", session.broker.address) as source:
            report.version("Postgres 18", source.release)
            await _catch_up(session, source, quick, walbox)


async def _catch_up(
    session: Session,
    source: Source,
    quick: Sequence[Contestant],
    slow: Sequence[Contestant],
) -> None:
    options = session.options
    title = f"Catch-up of {options.events:,} events, beside peers"
    notes = notes_on(one.name for one in quick)
    with session.report.table(Table(title=title, head=HEAD, notes=notes)) as table:
        for rows in TRANSACTIONS:
            for rivals, events, runs in (
                (quick, options.events, options.runs),
                (slow, options.events // _SLOW, -(-options.runs // 2)),
            ):
                if not rivals:
                    continue
                load = Events.about(events, rows)
                course = Course(
                    label=f"{events:,} in {rows:,} rows",
                    source=source,
                    broker=session.broker,
                    plugin="pgoutput",
                    # The handler for walbox publishes no headers.
                    events=load.plain() if rivals is slow else load,
                )
                contestants = [Walferry(), *rivals]
                results = await laps(course, contestants, runs, session.report)
                add_rows(table, course.label, results)
                session.report.show(panels(course.label, results))
