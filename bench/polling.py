"""Polling: ``CDC_SOURCE=polling`` against a textbook ``SKIP LOCKED`` poller."""

from dataclasses import replace
from statistics import median
from typing import Final
lazy from collections.abc import Sequence

from bench import latency
from bench.contestant import POLLING, Contestant, Lane
from bench.cost import IDLE_HEAD, idle_after
from bench.events import Events
from bench.figures import spread
from bench.laps import Course, Results, arrived, fresh_lane, one_race, peak_mib, ratio
from bench.process import Command, python
from bench.source import Source
from bench.steady import Load
from bench.table import Table, around, mebibytes
from bench.textbook_poller import INTERVAL_S
from bench.walferry import Walferry
lazy from bench.session import Session

_BACKLOG: Final = 100_000
_HEAD: Final = ("waiting events", "who", "events/s", "us CPU an event", "RSS peak MiB")
_METHOD: Final = (
    "Whole runs, from the first connection to the last event: leaving out a warm-up"
    " would hide the query that sorts the backlog."
)


class _Textbook:
    name = "SKIP LOCKED poller"
    writes_to_kafka = True
    markers = 0

    def command(self, lane: Lane) -> Command:
        where = lane.dsn, lane.bootstrap_servers, lane.prefix
        return python("-m", "bench.textbook_poller", *where)


async def polling(session: Session) -> None:
    """Measure catch-up, growth, latency and idle cost, and compare with the targets."""
    report, count = session.report, min(_BACKLOG, session.options.events // 4)
    # The textbook poller runs last, because it deletes the rows.
    both: list[Contestant] = [Walferry(), _Textbook()]
    async with Source("18", session.broker.address) as source:
        report.version("Postgres 18", source.release)
        table = Table(title="Polling: catch-up", head=_HEAD, notes=[_METHOD])
        with report.table(table):
            ours, theirs = (await _laps(session, source, both, count, table)).values()
            (large,) = (
                await _laps(session, source, both[:1], 10 * count, table)
            ).values()
        report.target(
            f"polling: rate / {_Textbook.name}", ratio(ours, theirs, "rate"), least=2
        )
        growth = ratio(large, ours, "seconds")
        report.target(
            "polling: time for 10 times the backlog, as a factor", growth, most=12.5
        )
        report.target("polling: peak MiB", peak_mib([*ours, *large]), most=100)

        seconds = session.options.seconds
        load = Load(per_second=1_000, rows=1, seconds=seconds / 4, plugin=POLLING)
        with report.table(Table(title="Polling: latency", head=latency.HEAD)) as table:
            times = await latency.steady_laps(session, source, both, load)
            latency.add_rows(table, load, times)
        p50s = [one.consumed.p50 * 1e3 for one in times[both[0].name] if one]
        report.target(
            "polling: p50 ms", median(p50s) if p50s else None, most=INTERVAL_S * 1e3
        )

        title = f"Polling: idle for {seconds:g} s"
        with report.table(Table(title=title, head=IDLE_HEAD)) as table:
            share, writes = await idle_after(session, source, table, 1_000, POLLING)
        report.target("polling: idle CPU, % of a core", share, most=1)
        report.target("polling: write transactions while idle", writes, most=0)


async def _laps(
    session: Session,
    source: Source,
    who: Sequence[Contestant],
    count: int,
    table: Table,
) -> Results:
    course = Course(
        label=f"polling {count:,}",
        source=source,
        broker=session.broker,
        plugin=POLLING,
        events=Events.about(count, 5),
        warm_up=0.0,
    )
    results: Results = {one.name: [] for one in who}
    for _ in range(-(-session.options.runs // 2)):
        with fresh_lane(source, session.broker.address, POLLING) as lane:
            async with source.slot(lane.slot, POLLING):
                await source.append(course.events)
                # Otherwise whoever runs first sets the hint bits for the other.
                await source.execute("VACUUM ANALYZE public.outbox")
                for number, one in enumerate(who):
                    own = replace(lane, prefix=f"{lane.prefix}_{number}")
                    results[one.name].append(
                        await one_race(course, one, own, session.report)
                    )
    for name, every in results.items():
        if runs := arrived(every):
            rate = around(spread([run.rate for run in runs]))
            cpu = around(spread([run.cpu_us for run in runs]))
            peak = mebibytes(max(run.rss_peak_bytes for run in runs))
            table.add(f"{count:,}", name, rate, cpu, peak)
    return results
