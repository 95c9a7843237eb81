"""Repeated races: every contestant relays the same load from a copy of one slot."""

import os
import uuid
from contextlib import AbstractAsyncContextManager, contextmanager
from dataclasses import asdict, dataclass, replace
from typing import Final, Protocol
lazy from collections.abc import Iterator, Sequence

import psycopg
from aiokafka.errors import KafkaError

from bench.contestant import Contestant, Lane
from bench.figures import paired_ratio, rates, thinned
from bench.picture import Line, Panel
from bench.process import fresh_folder
from bench.race import Ends, RaceFailed, Run, race, warmed
lazy from bench.events import Events
lazy from bench.report import Report
lazy from bench.source import Source

_DRAWN: Final = 40
_KEPT: Final = 240
TEMPLATE: Final = "bench"

Results = dict[str, list["Run | None"]]
"""Each contestant's runs, by lap; None for a run that did not finish."""


class Broker(Protocol):
    """The destination of the events."""

    @property
    def address(self) -> str:
        """The address that clients connect to."""
        ...

    def topics(
        self, names: Sequence[str], *, partitions: int
    ) -> AbstractAsyncContextManager[Ends]:
        """Provide topics for one race, until the end of the block."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Course:
    """The conditions of a race.

    Attributes:
        label: its name in the results.
        source: the Postgres server.
        broker: the destination.
        plugin: the output plugin.
        events: the load.
        warm_up: the share of events that is not measured, for every contestant.
        partitions: of the topic; if there are several topics, each has one.

    """

    label: str
    source: Source
    broker: Broker
    plugin: str
    events: Events
    warm_up: float = 0.5
    partitions: int = 6


async def laps(
    course: Course, contestants: Sequence[Contestant], count: int, report: Report
) -> Results:
    """Write the load, and run every contestant on it repeatedly."""
    source = course.source
    report.say(f"{course.label}: writing {course.events.count:,} events")
    async with source.slot(TEMPLATE, course.plugin):
        begin = await source.lsn()
        try:
            end = await source.fill(course.events)
        except (psycopg.Error, TimeoutError) as exc:
            report.failed(f"{course.label}, writing: {exc or repr(exc)}")
            return {contestant.name: [None] * count for contestant in contestants}
        size = await source.wal_between(begin, end)
        per_event = size / course.events.count
        report.say(f"{course.label}: {per_event:,.0f} bytes of WAL an event")
        return await reruns(course, contestants, count, report, end)


async def reruns(
    course: Course,
    contestants: Sequence[Contestant],
    count: int,
    report: Report,
    end_lsn: str,
) -> Results:
    """Race on the load that waits in the slot ``TEMPLATE``, rotating the order."""
    source, address = course.source, course.broker.address
    results: Results = {contestant.name: [] for contestant in contestants}
    for lap in range(count):
        shift = lap % len(contestants)
        for contestant in [*contestants[shift:], *contestants[:shift]]:
            with fresh_lane(source, address, course.plugin, end_lsn) as lane:
                async with source.copied_slot(lane.slot, of=TEMPLATE):
                    run = await one_race(course, contestant, lane, report)
            results[contestant.name].append(run)
    return results


def both(
    ours: Sequence[Run | None], theirs: Sequence[Run | None]
) -> list[tuple[Run, Run]]:
    """Return the laps that both contestants finished."""
    pairs = zip(ours, theirs, strict=False)
    return [(mine, other) for mine, other in pairs if mine and other]


def arrived(runs: Sequence[Run | None]) -> list[Run]:
    """Return the runs that finished."""
    return [run for run in runs if run]


def middle(runs: Sequence[Run]) -> Run:
    """Return the run of the median rate (the slower of two)."""
    ordered = sorted(runs, key=lambda run: run.rate)
    return ordered[(len(ordered) - 1) // 2]


def panels(label: str, results: Results) -> list[Panel]:
    """Return rate and memory charts of every contestant's median run."""
    chosen = [middle(arrived(runs)) for runs in results.values() if arrived(runs)]
    rate_lines, memory_lines = [], []
    for run in chosen:
        way = [(one.seconds, one.events) for one in run.points]
        held = [(one.seconds, one.rss_bytes / 2**20) for one in run.points]
        rate_lines.append(
            Line(name=run.contestant, points=rates(way, run.seconds / _DRAWN))
        )
        memory_lines.append(Line(name=run.contestant, points=held))
    return [
        Panel(title=f"{label}: events/s", lines=rate_lines),
        Panel(title=f"{label}: resident MiB", lines=memory_lines),
    ]


@contextmanager
def fresh_lane(
    source: Source, address: str, plugin: str, end_lsn: str = ""
) -> Iterator[Lane]:
    """Provide a lane with a new name and an empty folder for the block."""
    name = f"bench_{uuid.uuid4().hex[:12]}"
    with fresh_folder() as folder:
        yield Lane(
            dsn=source.dsn,
            slot=name,
            plugin=plugin,
            recvlogical=str(source.program("pg_recvlogical")),
            bootstrap_servers=address,
            prefix=name,
            end_lsn=end_lsn,
            folder=folder,
        )


async def one_race(
    course: Course, contestant: Contestant, lane: Lane, report: Report
) -> Run | None:
    """Race on a lane whose events are waiting; report the result or the failure."""
    events = course.events
    partitions = course.partitions if events.kinds == 1 else 1
    topics = course.broker.topics(events.topics(lane.prefix), partitions=partitions)
    try:
        async with topics as ends:
            whole = await race(contestant, course.source, lane, ends, events.count)
            if events.has_headers and contestant.writes_to_kafka:
                _require_headers(await ends.headers())
    except (RaceFailed, TimeoutError, OSError, KafkaError, psycopg.Error) as exc:
        report.failed(f"{course.label}, {contestant.name}: {exc or repr(exc)}")
        return None
    run = warmed(whole, course.warm_up)
    kept = replace(run, points=tuple(thinned(run.points, _KEPT)))
    reading = {"course": course.label, "load": os.getloadavg()[0], **asdict(kept)}
    report.keep("races", reading)
    report.say(
        f"{course.label}: {run.contestant} {run.rate:,.0f}/s,"
        f" {run.cpu_us:.1f} us CPU an event, {run.rss_peak_bytes / 2**20:.0f} MiB"
    )
    if run.repeated:
        report.failed(f"{course.label}, {run.contestant}: {run.repeated} repeated")
    return run


def _require_headers(found: str) -> None:
    if "traceparent" not in found:
        raise RaceFailed(f"it dropped the events' headers: {found}")


def ratio(
    ours: Sequence[Run | None], theirs: Sequence[Run | None], figure: str
) -> float | None:
    """Return the median ratio of an attribute, lap by lap; None without a pair."""
    pairs = [(getattr(a, figure), getattr(b, figure)) for a, b in both(ours, theirs)]
    found = paired_ratio([a for a, _ in pairs], [b for _, b in pairs])
    return None if found is None else found.median


def peak_mib(runs: Sequence[Run | None]) -> float | None:
    """Return the most memory that any of the runs used."""
    return max((run.rss_peak_bytes / 2**20 for run in arrived(runs)), default=None)
