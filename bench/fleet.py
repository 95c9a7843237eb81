"""Many relays: what they cost one Postgres server in connections and CPU time."""

import asyncio
import time
from contextlib import ExitStack
from typing import Final
lazy from pathlib import Path

import psycopg

from bench.process import Child, fresh_folder
from bench.source import SETTINGS
from bench.table import Table, number
from bench.usage import usage_of
from bench.walferry import cdc
from cdc.local import LocalPostgres
lazy from bench.session import Session

HEAD: Final = ("source", "relays", "connections", "idle % CPU", "% CPU under load")
_COMMITS_PER_S: Final = 200
_DEADLINE_S: Final = 60.0
_SETTLED_S: Final = 5.0
"""A relay opens some connections only when it first needs them, after it is ready."""

_BACKENDS: Final = """
SELECT pid FROM pg_stat_activity
 WHERE datname LIKE 'relay%' AND backend_type IN ('client backend', 'walsender')
"""


async def fleet(session: Session) -> None:
    """Measure leaders with empty outboxes, each in a database of its own."""
    with session.report.table(Table(title="Many relays", head=HEAD)) as table:
        table.notes.append(
            "CPU of the relays' Postgres backends. The load is"
            f" {_COMMITS_PER_S} commits per second in a database without a relay."
        )
        for source in ("slot", "polling"):
            for count in (1, 8):
                seconds = session.options.seconds / 4
                table.add(*await asyncio.to_thread(measure, source, count, seconds))


def measure(source: str, count: int, seconds: float) -> list[str]:
    """Return a row of the table, measured on a new server."""
    with ExitStack() as stack:
        server = stack.enter_context(LocalPostgres("18", settings=SETTINGS))
        connection = stack.enter_context(psycopg.connect(server.dsn(), autocommit=True))
        connection.execute("CREATE TABLE noise (n int)")
        for name in (f"relay{n}" for n in range(count)):
            connection.execute(f"CREATE DATABASE {name}")
            folder = stack.enter_context(fresh_folder())
            _start(server.dsn(name), name, source, folder, stack)
        pids = settled_backends(connection)
        shares = []
        for is_loaded in (False, True):
            before, began = _cpu_s(pids), time.monotonic()
            for tick in range(round(seconds * _COMMITS_PER_S)):
                if is_loaded:
                    connection.execute("INSERT INTO noise VALUES (1)")
                time.sleep(max(0, began + tick / _COMMITS_PER_S - time.monotonic()))
            used = sum(now - before[pid] for pid, now in _cpu_s(pids).items())
            shares.append(number(100 * used / (time.monotonic() - began)))
        return [source, str(count), str(len(_cpu_s(pids))), *shares]


def _start(dsn: str, name: str, source: str, folder: Path, stack: ExitStack) -> None:
    settings = {
        "CDC_POSTGRES__DSN": dsn,
        "CDC_SLOT__NAME": name,
        "CDC_SOURCE": source,
        "CDC_SINK": "jsonl",
        "CDC_JSONL__PATH": str(folder / "events"),
        "CDC_LOG__FORMAT": "console",
    }
    init = Child(cdc(["init", "--yes"], settings), folder, "init")
    if init.wait(_DEADLINE_S):
        raise RuntimeError(f"cdc init failed: {init.last_words()}")
    run_until("Connected", settings, folder, stack)


def run_until(
    words: str, settings: dict[str, str], folder: Path, stack: ExitStack
) -> None:
    """Start a relay that ends with the stack, and wait until it logs these words."""
    relay, began = Child(cdc(["run"], settings), folder), time.monotonic()
    stack.callback(relay.stop)
    while words not in (folder / "log").read_text():
        if not relay.is_running or time.monotonic() - began > _DEADLINE_S:
            raise RuntimeError(f"the relay did not start: {relay.last_words()}")
        time.sleep(0.02)


def settled_backends(connection: psycopg.Connection) -> list[int]:
    """Return the relays' backends, once none has come or gone for a while."""
    began = changed_at = time.monotonic()
    pids: list[int] = []
    while (now := time.monotonic()) - changed_at < _SETTLED_S:
        if now - began > _DEADLINE_S:
            raise RuntimeError("the relays keep opening and closing connections")
        found = sorted(pid for (pid,) in connection.execute(_BACKENDS))
        if found != pids:
            pids, changed_at = found, now
        time.sleep(0.1)
    return pids


def _cpu_s(pids: list[int]) -> dict[int, float]:
    return {pid: used.cpu_s for pid in pids if (used := usage_of(pid))}
