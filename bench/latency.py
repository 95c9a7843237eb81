"""Latency from the return of COMMIT to the broker's log, and to a consumer.

Writer, relay and consumer are separate processes. For comparison, the same run measures
a bare send, and a row through pg_recvlogical.
"""

from functools import partial
from statistics import median
from typing import Final
lazy from collections.abc import Sequence

import psycopg
from aiokafka.errors import KafkaError

from bench.bare import bare_frames, bare_sends
from bench.figures import Percentiles
from bench.race import RaceFailed
from bench.source import Source
from bench.steady import Destination, Load, Times, steady
from bench.table import NOTHING, Table, milliseconds, number
from bench.walferry import Walferry
lazy from bench.contestant import Contestant
lazy from bench.dual_write import DualWrite
lazy from bench.report import Report
lazy from bench.session import Session

LOADS: Final = ((10, 1), (1_000, 1), (10_000, 10))
"""(events per second, rows per transaction); a writer's commit rate is limited."""
_BARE: Final = 500
TIMES: Final = ("p50 ms", "p99 ms", "longest ms")
HEAD: Final = ("what", "who", "to", "events/s", *TIMES, "us CPU an event")


async def latency(session: Session) -> None:
    """Measure three rates, each together with the bare round trips."""
    seconds = session.options.seconds / 2
    with session.report.table(Table(title="Latency after COMMIT", head=HEAD)) as table:
        table.notes.append(
            "Median of the runs' percentiles; the longest of all. The broker's own"
            " clock (to log) has steps of 1 ms."
        )
        async with Source("18", session.broker.address) as source:
            session.report.version("Postgres 18", source.release)
            for per_second, rows in LOADS:
                load = Load(per_second=per_second, rows=rows, seconds=seconds)
                laps = await steady_laps(session, source, [Walferry()], load)
                add_rows(table, load, laps)
            await _bare(session, source, table)


async def steady_laps(
    session: Session,
    source: Source,
    contestants: Sequence[Contestant | DualWrite],
    load: Load,
    rounds: int = 0,
) -> dict[str, list[Times | None]]:
    """Run the contestants under the load in turn; by default, half the usual runs."""
    laps: dict[str, list[Times | None]] = {one.name: [] for one in contestants}
    for lap in range(rounds or -(-session.options.runs // 2)):
        shift = lap % len(contestants)
        for contestant in [*contestants[shift:], *contestants[:shift]]:
            laps[contestant.name] += await one_lap(session, source, contestant, [load])
    return laps


def add_rows(table: Table, load: Load, laps: dict[str, list[Times | None]]) -> None:
    """Add two rows for each contestant: to the log, and to the consumer."""
    label = f"{load.per_second:,}/s, {load.rows} a commit"
    for name, every in laps.items():
        times = [one for one in every if one]
        if not times:
            table.add(label, name, "failed", *[NOTHING] * 5)
            continue
        rate = number(median(one.per_second for one in times))
        to_log = _middle([one.appended for one in times])
        to_hands = _middle([one.consumed for one in times])
        cpu_us = median(one.cpu_us for one in times)
        cpu = number(cpu_us) if cpu_us else NOTHING
        table.add(label, name, "log", rate, *milliseconds(to_log), cpu)
        table.add(label, name, "consumer", rate, *milliseconds(to_hands), cpu)


def consumed_ratio(
    ours: Sequence[Times | None], theirs: Sequence[Times | None], percentile: str
) -> float | None:
    """Return the median of our latency to the consumer over theirs, lap by lap."""
    ratios = [
        getattr(a.consumed, percentile) / getattr(b.consumed, percentile)
        for a, b in zip(ours, theirs, strict=False)
        if a and b
    ]
    return median(ratios) if ratios else None


def cpu_ratio(
    ours: Sequence[Times | None], theirs: Sequence[Times | None]
) -> float | None:
    """Return the median of our CPU time over theirs, lap by lap."""
    pairs = zip(ours, theirs, strict=False)
    ratios = [a.cpu_us / b.cpu_us for a, b in pairs if a and b and b.cpu_us]
    return median(ratios) if ratios else None


async def one_lap(
    session: Session,
    source: Source,
    contestant: Contestant | DualWrite,
    loads: Sequence[Load],
    broker: Destination | None = None,
) -> Sequence[Times | None]:
    """Measure and report a contestant under each load; by default, into Kafka."""
    report: Report = session.report
    try:
        found = await steady(contestant, source, broker or session.broker, *loads)
    except (
        RaceFailed,
        EOFError,
        TimeoutError,
        OSError,
        KafkaError,
        psycopg.Error,
    ) as exc:
        report.failed(f"latency, {contestant.name}: {exc or repr(exc)}")
        return [None] * len(loads)
    for load, times in zip(loads, found, strict=True):
        report.keep("latency", {"asked": load.per_second, "times": times})
        p50, p99, longest = milliseconds(times.consumed)
        report.say(
            f"{load.per_second:,}/s: {contestant.name} to the consumer p50 {p50} ms,"
            f" p99 {p99} ms, longest {longest} ms, {times.cpu_percent:.0f}% of a core"
        )
    return found


async def _bare(session: Session, source: Source, table: Table) -> None:
    for name, measure in (
        ("one aiokafka send", partial(bare_sends, session.broker)),
        ("one row by pg_recvlogical", partial(bare_frames, source)),
    ):
        try:
            times = await measure(_BARE)
        except (TimeoutError, EOFError, OSError, KafkaError, psycopg.Error) as exc:
            session.report.failed(f"{name}: {exc or repr(exc)}")
            continue
        session.report.keep("bare", {"what": name, "times": times})
        cells = (*milliseconds(times), NOTHING)
        table.add("bare round trip", name, NOTHING, NOTHING, *cells)


def _middle(several: Sequence[Percentiles]) -> Percentiles:
    return Percentiles(
        count=sum(one.count for one in several),
        p50=median(one.p50 for one in several),
        p99=median(one.p99 for one in several),
        longest=max(one.longest for one in several),
    )
