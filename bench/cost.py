"""Cost: an idle relay's resource usage, and the startup time of commands.

The cost per event is in the catch-up table.
"""

import asyncio
import time
from typing import Final

import psycopg
from aiokafka.errors import KafkaError

from bench.events import Events
from bench.figures import spread
from bench.laps import fresh_lane
from bench.process import Child, Command, fresh_folder, python
from bench.race import RaceFailed, first_reader
from bench.source import Source
from bench.table import Table, around, mebibytes
from bench.usage import grown, usage_of
from bench.walferry import Walferry, cdc
from bench.writer import arrivals
lazy from bench.session import Session

_SETTLE_S: Final = 5.0
_NEXT_XID: Final = "SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint"
_DEADLINE_S: Final = 120.0
_CARRIED: Final = 100_000
_OTHER_COMMITS_PER_S: Final = 1_000
IDLE_HEAD: Final = (
    "walferry",
    "CPU %",
    "RSS MiB",
    "RSS peak MiB",
    "WAL bytes written",
    "write transactions",
)
BEGINNINGS: Final = (
    ("python, doing nothing", python("-c", "pass")),
    ("import cdc.cli", python("-c", "import cdc.cli")),
    ("cdc --help", cdc(["--help"], {})),
)


async def cost(session: Session) -> None:
    """Measure idle usage before and after a load, and command startup."""
    await _idle(session)
    await _beginnings(session)


async def _idle(session: Session) -> None:
    title = f"Idle for {session.options.seconds:.0f} s"
    with session.report.table(Table(title=title, head=IDLE_HEAD)) as table:
        async with Source("18", session.broker.address) as source:
            for carried in (0, _CARRIED):
                try:
                    await idle_after(session, source, table, carried)
                except (RaceFailed, OSError, KafkaError, psycopg.Error) as exc:
                    session.report.failed(f"idle after {carried}: {exc or repr(exc)}")
            rate = _OTHER_COMMITS_PER_S
            share, _ = await idle_after(session, source, table, 5, other_commits=rate)
    what = f"idle outbox, {rate:,} other commits/s: CPU, % of a core"
    session.report.target(what, share, most=2)


async def _commit_elsewhere(source: Source, per_second: int, seconds: float) -> None:
    """Commit rows of a table that is not the outbox, for this long."""
    began = time.perf_counter()
    for due_s in arrivals(round(per_second * seconds), per_second):
        await asyncio.sleep(began + due_s - time.perf_counter())
        await source.execute("INSERT INTO public.noise (filler) VALUES ('y')")
    await asyncio.sleep(began + seconds - time.perf_counter())


async def idle_after(
    session: Session,
    source: Source,
    table: Table,
    carried: int,
    plugin: str = "pgoutput",
    *,
    other_commits: int = 0,
) -> tuple[float, int]:
    """Add the row of an idle relay; return its CPU % and its write transactions."""
    what = "after a load" if carried else "just started"
    what = f"{other_commits:,} other commits/s" if other_commits else what
    events = Events(count=max(carried, 5))
    with fresh_lane(source, session.broker.address, plugin) as lane:
        async with (
            session.broker.topics(events.topics(lane.prefix)) as ends,
            source.slot(lane.slot, plugin),
        ):
            relay = Child(Walferry().command(lane), lane.folder)
            try:
                async with asyncio.timeout(_DEADLINE_S):
                    await first_reader(relay, source, lane)
                    if carried:
                        await source.append(events)
                        await ends.reach(events.count)
                await asyncio.sleep(_SETTLE_S)
                before, begin = usage_of(relay.pid), await source.lsn()
                first_xid = await source.execute(_NEXT_XID)
                began = time.perf_counter()
                await _commit_elsewhere(source, other_commits, session.options.seconds)
                after, end = usage_of(relay.pid), await source.lsn()
                took = time.perf_counter() - began
                writes = await source.execute(_NEXT_XID) - first_xid
            except EOFError as exc:
                raise RaceFailed(f"it ended: {relay.last_words()}") from exc
            finally:
                await asyncio.to_thread(relay.stop)
        if after is None:
            raise RaceFailed(f"it ended: {relay.last_words()}")
        written = await source.wal_between(begin, end)
    share = 100 * grown(before, after) / took
    table.add(
        what,
        f"{share:.2f}",
        mebibytes(after.rss_bytes),
        mebibytes(after.rss_peak_bytes),
        f"{written:,}",
        str(writes),
    )
    session.report.keep("idle", {"what": what, "cpu_percent": share, "usage": after})
    return share, writes


async def _beginnings(session: Session) -> None:
    title = "From the start of a process to its end"
    with session.report.table(Table(title=title, head=("command", "ms"))) as table:
        taken: dict[str, list[float]] = {name: [] for name, _ in BEGINNINGS}
        # The first round warms the page cache and the bytecode cache.
        for number in range(session.options.runs * 2 + 1):
            for name, command in BEGINNINGS:
                try:
                    milliseconds = await asyncio.to_thread(_timed, command)
                except (RaceFailed, TimeoutError, OSError) as exc:
                    session.report.failed(f"{name}: {exc}")
                    continue
                if number:
                    taken[name].append(milliseconds)
        for name, values in taken.items():
            if values:
                table.add(name, around(spread(values)))
        session.report.keep("beginnings", taken)


def _timed(command: Command) -> float:
    with fresh_folder() as folder:
        began = time.perf_counter()
        child = Child(command, folder)
        if child.wait(_DEADLINE_S):
            raise RaceFailed(child.last_words())
        return (time.perf_counter() - began) * 1e3
