"""A schema per tenant: how the cost grows with the number of outbox tables."""

import asyncio
import os
import time
from pathlib import Path
from typing import Final
lazy from collections.abc import Callable, Iterator

import psycopg

from bench.process import Child, fresh_folder
from bench.source import SETTINGS
from bench.table import Table
from bench.walferry import cdc
from cdc.local import LocalPostgres
lazy from bench.session import Session

STEPS: Final = ("init", "start", "first events", "idle", "beside other commits")
COMMANDS: Final = (["check"], ["status"], ["prune", "--keep", "1s", "--yes"])
_UNHEALTHY: Final = 8
_DEADLINE_S: Final = 300.0
_POLL_S: Final = 0.05
_PERIOD_S: Final = 10.0
_OTHER_COMMITS: Final = 100
# proc(5): the parent, then the CPU time of a process and of its ended children.
_PARENT: Final = 1
_TIMES: Final = slice(11, 15)


async def tables(session: Session) -> None:
    """Measure 100 and 1,000 tables with both sources, into a file."""
    head = ("source", "tables", *STEPS, *(words[0] for words in COMMANDS))
    title = "Many tables: CPU seconds of walferry + Postgres"
    with session.report.table(Table(title=title, head=head)) as table:
        table.notes.append(
            "One run each. First events: one per table, committed singly. The next two"
            f" steps last {_PERIOD_S:g} s. Commands run beside the relay."
        )
        for source in ("slot", "polling"):
            for count in (100, 1_000):
                cells = await asyncio.to_thread(list, measure(source, count))
                table.add(source, f"{count:,}", *cells)


def measure(source: str, count: int) -> Iterator[str]:
    """Yield the cost of each step, on a new server."""
    names = [f"tenant{n}.outbox" for n in range(count)]
    with (
        LocalPostgres("18", settings=SETTINGS) as server,
        psycopg.connect(server.dsn(), autocommit=True) as connection,
        fresh_folder() as folder,
    ):
        for name in names:
            connection.execute(f"CREATE SCHEMA {name.partition('.')[0]}")
        events, log = folder / "events", folder / "relay"
        settings = {
            "CDC_POSTGRES__DSN": server.dsn(),
            "CDC_SOURCE": source,
            "CDC_OUTBOX__TABLES": ",".join(names),
            "CDC_SINK": "jsonl",
            "CDC_JSONL__PATH": str(events),
            "CDC_LOG__FORMAT": "console",
        }
        meter = _Meter(connection.info.backend_pid)
        _command(["init", "--yes"], settings, folder)
        yield meter.lap()
        relay = Child(cdc(["run"], settings), folder, log.name)
        try:
            _until(lambda: "Connected" in log.read_text(), relay)
            yield meter.lap(relay)
            for name in names:
                connection.execute(
                    f"INSERT INTO {name} (aggregatetype, aggregateid, type)"
                    " VALUES ('order', '1', 'Placed')"
                )
            _until(lambda: events.read_bytes().count(b"\n") >= count, relay)
            yield meter.lap(relay)
            time.sleep(_PERIOD_S)  # the relay settles
            meter.lap(relay)
            time.sleep(_PERIOD_S)
            yield meter.lap(relay)
            for _ in range(_OTHER_COMMITS):
                connection.execute("SELECT pg_current_xact_id()")
                time.sleep(_PERIOD_S / _OTHER_COMMITS)
            yield meter.lap(relay)
            for words in COMMANDS:
                _command(words, settings, folder)
                yield meter.lap(relay)
        finally:
            relay.stop()


class _Meter:
    """CPU time of our children, and of the server without the writer's backend."""

    def __init__(self, writer: int) -> None:
        self._writer = str(writer)
        self._server = _stat(self._writer)[_PARENT]
        self._before = self._read(None)

    def lap(self, relay: Child | None = None) -> str:
        """Return what was used since the last call."""
        before, self._before = self._before, self._read(relay)
        pairs = zip(before, self._before, strict=True)
        return " + ".join(f"{now - then:.1f}" for then, now in pairs)

    def _read(self, relay: Child | None) -> tuple[float, float]:
        ended, server = os.times(), self._server
        ours = ended.children_user + ended.children_system
        backends = Path(f"/proc/{server}/task/{server}/children").read_text().split()
        return (
            ours + (_cpu_s(str(relay.pid)) if relay else 0.0),
            sum(map(_cpu_s, {server, *backends} - {self._writer})),
        )


def _stat(pid: str) -> list[str]:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()


def _cpu_s(pid: str) -> float:
    try:
        return sum(map(int, _stat(pid)[_TIMES])) / os.sysconf("SC_CLK_TCK")
    except OSError:
        return 0.0


def _command(words: list[str], settings: dict[str, str], folder: Path) -> None:
    child = Child(cdc(words, settings), folder, words[0])
    try:
        # The server has no WAL limit, which `cdc status` reports.
        if child.wait(_DEADLINE_S) not in {0, _UNHEALTHY}:
            # `cdc check` ends with hundreds of checks that passed.
            lines = (folder / words[0]).read_text().splitlines()
            failed = [line for line in lines if line.startswith("failure")]
            reason = " | ".join(failed) or child.last_words()
            raise RuntimeError(f"cdc {words[0]} failed: {reason}")
    finally:
        child.stop()


def _until(is_done: Callable[[], bool], relay: Child) -> None:
    began = time.monotonic()
    while not is_done():
        if not relay.is_running or time.monotonic() - began > _DEADLINE_S:
            raise RuntimeError(f"the relay did not get there: {relay.last_words()}")
        time.sleep(_POLL_S)
