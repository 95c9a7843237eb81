"""The relay at everyday rates, beside simpler designs that promise less."""

from typing import Final
lazy from collections.abc import Sequence

from bench import latency
from bench.dual_write import DualWrite
from bench.go_baseline import CheckingGoBaseline, GoBaseline, go_baseline
from bench.headline import OURS
from bench.process import Command, python
from bench.source import Source
from bench.steady import Load, Times, steady
from bench.table import Table
from bench.walferry import Walferry
lazy from bench.contestant import Contestant, Lane
lazy from bench.session import Session

_COMMITS_PER_S: Final = (100, 500, 1_000)
_LATENCY_TARGETS: Final = (
    (DualWrite.name, "p50", 1.25),
    (DualWrite.name, "p99", 1.5),
    (GoBaseline.name, "p50", 1.25),
    (CheckingGoBaseline.name, "p50", 1),
)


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


async def everyday_latency(session: Session) -> None:
    """Compare the latency with a dual write's, and with the Go baseline's."""
    report, seconds = session.report, session.options.seconds / 2
    peers: list[Contestant | DualWrite] = [*go_baseline(report)]
    peers += [CheckingGoBaseline(), DualWrite()] if peers else [DualWrite()]
    loads = [Load(per_second=rate, rows=1, seconds=seconds) for rate in (1_000, 100)]
    results = await _in_turn(session, [Walferry(), *peers], loads)
    for load, times in zip(loads, results, strict=True):
        for peer, percentile, most in _LATENCY_TARGETS:
            value = latency.consumed_ratio(times[OURS], times.get(peer, []), percentile)
            what = f"{load.per_second:,} commits/s: {percentile} / {peer}"
            report.target(what, value, most=most)


async def _in_turn(
    session: Session, relays: Sequence[Contestant | DualWrite], loads: Sequence[Load]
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
