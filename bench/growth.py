"""Growth: how the relay scales when one dimension of the load grows tenfold.

The cost per event should not depend on the number of events, the transaction size, or
unrelated WAL traffic, and neither should memory use.
"""

from dataclasses import replace
from typing import Final

from bench.events import PAYLOAD_BYTES, Events
from bench.figures import paired_ratio, spread
from bench.laps import Course, arrived, laps, panels
from bench.source import Source
from bench.table import NOTHING, Table, around, mebibytes, number
from bench.walferry import Walferry
lazy from bench.race import Run
lazy from bench.session import Session

_LARGEST_PAYLOAD: Final = 1_000_000
_VOLUME_BYTES: Final = 200_000_000
_TOPICS: Final = 1_000
HEAD: Final = (
    "what",
    "events",
    "events/s",
    "us CPU an event",
    "times the first",
    "us CPU a KiB",
    "RSS peak MiB",
)


def growths(base: int) -> dict[str, Events]:
    """Return the loads, keyed by the dimension that grew; the first is the baseline.

    Args:
        base: the number of events in the baseline.

    """
    first = Events.about(base, 5)
    large = Events.about(base, 1_000)
    return {
        "5 rows a transaction": first,
        "10x the events": replace(first, count=first.count * 10),
        "1,000 rows a transaction": large,
        "10,000 rows": Events.about(base, 10_000),
        f"{base * 10:,} rows in one": Events.about(base * 10, base * 10),
        "10x the payload": _of_payload(first, PAYLOAD_BYTES * 10),
        "100x the payload": _of_payload(first, PAYLOAD_BYTES * 100),
        "1 MB payloads": _of_payload(first, _LARGEST_PAYLOAD),
        "95 % other tables": replace(Events.about(base // 5, 5), has_noise=True),
        f"{_TOPICS:,} topics": replace(first, kinds=_TOPICS),
        "no headers, 5,000 keys": first.plain(),
    }


async def growth(session: Session) -> None:
    """Measure each load of :func:`growths`."""
    base = max(session.options.events // 5, 5_000)
    runs = -(-session.options.runs // 2)
    first: list[Run | None] = []
    with session.report.table(Table(title="Growth", head=HEAD)) as table:
        async with Source("18", session.broker.address) as source:
            session.report.version("Postgres 18", source.release)
            for label, events in growths(base).items():
                course = Course(
                    label=label,
                    source=source,
                    broker=session.broker,
                    plugin="pgoutput",
                    events=events,
                    warm_up=0.0,
                )
                results = await laps(course, [Walferry(label)], runs, session.report)
                first = first or results[label]
                _add_row(table, course, results[label], first)
                session.report.show(panels(label, results))


def _of_payload(events: Events, payload_bytes: int) -> Events:
    """Return the load with another payload size, capped in total volume."""
    most = max(events.in_transaction, _VOLUME_BYTES // payload_bytes)
    whole = most - most % events.in_transaction
    count = min(events.count, whole)
    return replace(events, payload_bytes=payload_bytes, count=count)


def _add_row(
    table: Table, course: Course, runs: list[Run | None], first: list[Run | None]
) -> None:
    there = arrived(runs)
    events = course.events
    if not there:
        table.add(course.label, f"{events.count:,}", "failed", *[NOTHING] * 4)
        return
    cpu = spread([run.cpu_us for run in there])
    times = paired_ratio(
        [run.cpu_us for run in there], [run.cpu_us for run in arrived(first)]
    )
    table.add(
        course.label,
        f"{events.count:,}",
        around(spread([run.rate for run in there])),
        around(cpu),
        number(times.median) if times else NOTHING,
        number(cpu.median / events.payload_bytes * 1024),
        mebibytes(max(run.rss_peak_bytes for run in there)),
    )
