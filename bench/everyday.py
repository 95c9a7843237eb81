"""The relay's CPU time at everyday rates, beside a minimal relay and Debezium."""

from statistics import median
from typing import Final
lazy from collections.abc import Sequence

from bench import latency
from bench.headline import OURS, THEIRS, both_relays
from bench.process import python
from bench.source import Source
from bench.steady import Load, steady
from bench.table import Table
from bench.walferry import Walferry
lazy from bench.contestant import Contestant, Lane
lazy from bench.process import Command
lazy from bench.session import Session
lazy from bench.steady import Times

_COMMITS_PER_S: Final = (100, 500, 1_000)


class MinimalRelay:
    """Runs :mod:`bench.minimal_relay`."""

    name = "minimal relay"
    writes_to_kafka = True
    markers = 0

    def command(self, lane: Lane) -> Command:
        kafka = lane.bootstrap_servers, f"{lane.prefix}.order0"
        return python("-m", "bench.minimal_relay", lane.dsn, lane.slot, *kafka)


async def everyday(session: Session) -> None:
    """Compare the CPU time with a minimal relay's, at each rate."""
    seconds = session.options.seconds / 6
    loads = [Load(per_second=rate, rows=1, seconds=seconds) for rate in _COMMITS_PER_S]
    results = await _in_turn(session, [Walferry(), MinimalRelay()], loads)
    for rate, times in zip(_COMMITS_PER_S, results, strict=True):
        ratio = latency.cpu_ratio(times[OURS], times[MinimalRelay.name])
        what = f"{rate:,} commits/s: CPU / {MinimalRelay.name}"
        session.report.target(what, ratio, most=2)


async def everyday_debezium(session: Session) -> None:
    """Compare the CPU time and the p99 with a warmed Debezium's, at the top rate."""
    load = Load(
        per_second=_COMMITS_PER_S[-1],
        rows=1,
        seconds=session.options.seconds / 6,
        warm_up_s=session.options.seconds / 2,
        burst=session.options.events // 4,
    )
    with both_relays(session) as relays:
        (times,) = await _in_turn(session, relays, [load])
    ours, theirs = times[OURS], times.get(THEIRS, [])
    report, rate = session.report, f"{load.per_second:,} commits/s"
    report.target(f"{rate}: CPU / {THEIRS}", latency.cpu_ratio(ours, theirs), most=0.7)
    ratio = _p99(ours) / _p99(theirs) if any(ours) and any(theirs) else None
    report.target(f"{rate}: median p99 / {THEIRS}", ratio, most=1)


def _p99(rounds: Sequence[Times | None]) -> float:
    return median(times.consumed.p99 for times in rounds if times)


async def _in_turn(
    session: Session, relays: Sequence[Contestant], loads: Sequence[Load]
) -> list[dict[str, list[Times | None]]]:
    """Warm up Kafka, then measure the relays in alternating rounds under each load."""
    options, results = session.options, []
    table = Table(
        title=f"Everyday rates: {' and '.join(relay.name for relay in relays)}",
        head=latency.HEAD,
        notes=[f"Medians of {options.runs} alternating rounds. Arrivals are random."],
    )
    warm_up = Load(per_second=_COMMITS_PER_S[-1], rows=1, seconds=options.seconds / 2)
    with session.report.table(table):
        async with Source("18", session.broker.address) as source:
            session.report.version("Postgres 18", source.release)
            await steady(relays[0], source, session.broker, warm_up)
            for load in loads:
                times = await latency.steady_laps(
                    session, source, relays, load, options.runs
                )
                latency.add_rows(table, load, times)
                results.append(times)
    return results
