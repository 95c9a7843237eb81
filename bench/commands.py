"""``cdc prune``, ``cdc recover`` and ``cdc status``, each beside the plain way."""

import asyncio
import resource
import subprocess
import time
from contextlib import contextmanager
from dataclasses import dataclass
from statistics import median
from typing import Final
lazy from collections.abc import Iterator

import orjson

from bench.events import Events
from bench.large_outbox import Relay
from bench.process import python
from bench.source import Source
from bench.table import Table, number
from cdc.errors import ExitCode
lazy from bench.session import Session

_DEADLINE_S: Final = 1800.0
_PRUNE: Final = "cdc prune: rows/s"
_HEAD: Final = "path", "rows", "walferry", "the plain way", "ratio"
_NOTE: Final = (
    "1 KB events, five per transaction, in whole commands with their start-up. The"
    " plain ways are one DELETE without pauses, streaming as many rows from the slot,"
    " and `import psycopg`. The rows before a recovery's have just been published, so"
    " it reads them back."
)


@dataclass(slots=True)
class _Cost:
    seconds: float = 0.0
    cpu_s: float = 0.0


async def commands(session: Session) -> None:
    """Measure with 10,000 and 500,000 rows by default."""
    report = session.report
    with report.table(Table(title="Commands", head=_HEAD, notes=[_NOTE])) as table:
        for count in session.options.events // 50, session.options.events:
            events = Events.about(count, 5)
            report.say(f"commands: {events.count:,} rows")
            async with asyncio.timeout(_DEADLINE_S):
                pairs = await _measure(session, events)
            for path, (ours, plain) in pairs.items():
                figures = map(number, (ours, plain, ours / plain))
                table.add(path, f"{events.count:,}", *figures)
            report.keep("commands", {"rows": events.count} | pairs)
        report.target(f"{_PRUNE}, large backlog", pairs[_PRUNE][0], least=10_000)


async def _measure(session: Session, events: Events) -> dict[str, tuple[float, float]]:
    broker, rows = session.broker, events.count
    name = f"commands_{rows}"
    async with (
        Source("18", broker.address) as source,
        broker.topics(events.topics(name)) as topics,
    ):
        relay = Relay("slot", source, broker.address, topics, name)
        await relay.command("init", "--yes")
        await source.append(events)
        with _timed() as streaming:
            await relay.publish(rows)
        await source.drop(relay.name)
        await source.append(events)
        with _timed() as recovery:
            await relay.command("recover", "--yes")
        await relay.publish(0)
        starts = [await _start(relay) for _ in range(session.options.runs)]
        await source.execute("VACUUM ANALYZE public.outbox")
        with _timed() as deletion:
            await source.execute("BEGIN; DELETE FROM public.outbox; ROLLBACK")
        with _timed() as pruning:
            printed = await relay.command("prune", "--keep", "0s", "--yes", "--json")
    (pruned,) = orjson.loads(printed)
    if pruned["deleted"] != 2 * rows:
        raise RuntimeError(f"cdc prune has not deleted {2 * rows} rows: {printed}")
    ours, plain = map(median, zip(*starts, strict=True))
    return {
        _PRUNE: (2 * rows / pruning.seconds, 2 * rows / deletion.seconds),
        "cdc recover: CPU s": (recovery.cpu_s, streaming.cpu_s),
        "cdc status: CPU s": (ours, plain),
    }


async def _start(relay: Relay) -> tuple[float, float]:
    with _timed() as status:
        await relay.command(
            "status", expected=ExitCode.UNHEALTHY
        )  # no relay is running
    command = python("-c", "import psycopg")
    with _timed() as plain:
        await asyncio.to_thread(
            subprocess.run, command.argv, env=command.environment(), check=True
        )
    return status.cpu_s, plain.cpu_s


@contextmanager
def _timed() -> Iterator[_Cost]:
    """Measure the block's duration, and the CPU of the children that end in it."""
    cost, began_at, used_s = _Cost(), time.perf_counter(), _children_cpu_s()
    yield cost
    cost.seconds = time.perf_counter() - began_at
    cost.cpu_s = _children_cpu_s() - used_s


def _children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
