"""Catch-up: the maximum throughput for events that are already in the WAL.

Compares walferry (slot to Kafka with acks=all) with pg_recvlogical (slot to a file), on
copies of the same slot with the same plugin options.
"""

from statistics import median
from typing import Final

from bench.events import Events
from bench.figures import paired_ratio, spread
from bench.laps import Course, Results, arrived, both, laps, panels
from bench.recvlogical import RecvLogical
from bench.source import Source
from bench.table import NOTHING, Table, around, mebibytes, number
from bench.walferry import Walferry
lazy from bench.contestant import Contestant
lazy from bench.session import Session

TRANSACTIONS: Final = (1, 5, 1_000)
LINEUPS: Final = (("18", "pgoutput"), ("15", "wal2json"))
METHOD: Final = (
    "Events of 1 KB with two headers and a new UUID key each. Rates and CPU are from"
    " the second half of each run. Median (lowest..highest); ratios compare runs of one"
    " lap. Drift is the last quarter's rate over the third's: well above 1, that"
    " contestant was still warming up and needs more --events."
)
HEAD: Final = (
    "what",
    "who",
    "events/s",
    "walferry is x as fast",
    "us CPU an event",
    "walferry takes x of that",
    "walsender busy %",
    "walsender us an event",
    "drift",
    "RSS peak MiB",
    "at rest MiB",
)


async def catch_up(session: Session) -> None:
    """Measure every size of transaction, with both plugins."""
    title = f"Catch-up of {session.options.events:,} events"
    with session.report.table(Table(title=title, head=HEAD)) as table:
        table.notes.append(METHOD)
        for version, plugin in LINEUPS:
            async with Source(version, session.broker.address) as source:
                session.report.version(f"Postgres {version}", source.release)
                for rows in TRANSACTIONS:
                    course = Course(
                        label=f"{plugin} {version}, {rows:,} rows",
                        source=source,
                        broker=session.broker,
                        plugin=plugin,
                        events=Events.about(session.options.events, rows),
                    )
                    contestants: list[Contestant] = [Walferry(), RecvLogical()]
                    results = await laps(
                        course, contestants, session.options.runs, session.report
                    )
                    add_rows(table, course.label, results)
                    session.report.show(panels(course.label, results))


def add_rows(table: Table, label: str, results: Results) -> None:
    """Add a row for each contestant; the first is the baseline."""
    ours = next(iter(results.values()))
    for name, runs in results.items():
        there = arrived(runs)
        if not there:
            table.add(label, name, "failed", *[NOTHING] * (len(table.head) - 3))
            continue
        pairs = both(ours, runs)
        ratio = paired_ratio(
            [mine.rate for mine, _ in pairs], [other.rate for _, other in pairs]
        )
        cpu = paired_ratio(
            [mine.cpu_us for mine, _ in pairs], [other.cpu_us for _, other in pairs]
        )
        busy = spread([100 * run.walsender_cpu_s / run.seconds for run in there])
        rest = spread([run.rss_rest_bytes for run in there]).median
        table.add(
            label,
            name,
            around(spread([run.rate for run in there])),
            NOTHING if runs is ours else around(ratio),
            around(spread([run.cpu_us for run in there])),
            NOTHING if runs is ours else around(cpu),
            f"{busy.median:.0f}",
            number(median(run.walsender_cpu_s / run.events * 1e6 for run in there)),
            number(median(run.drift for run in there)),
            mebibytes(max(run.rss_peak_bytes for run in there)),
            mebibytes(rest) if rest else NOTHING,
        )
