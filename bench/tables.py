"""A schema per tenant: how the cost grows with the number of outbox tables."""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING, Final

import psycopg

from bench.process import Child, fresh_folder
from bench.source import SETTINGS
from bench.table import Table, number
from bench.walferry import cdc
from cdc.local import LocalPostgres

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from bench.session import Session

HEAD: Final = ("source", "tables", "init", "start", "first events")
COMMANDS: Final = (["check"], ["status"], ["prune", "--keep", "1s", "--yes"])
_UNHEALTHY: Final = 8
_DEADLINE_S: Final = 60.0
_POLL_S: Final = 0.02


async def tables(session: Session) -> None:
    """Measure 100 and 1,000 tables with both sources, into a file."""
    head = (*HEAD, *(words[0] for words in COMMANDS))
    with session.report.table(Table(title="Many tables: seconds", head=head)) as table:
        table.notes.append(
            "One run each. First events: one per table, committed singly."
        )
        for source in ("slot", "polling"):
            for count in (100, 1_000):
                seconds = await asyncio.to_thread(measure, source, count)
                table.add(source, f"{count:,}", *map(number, seconds))


def measure(source: str, count: int) -> list[float]:
    """Return the seconds of each step, on a new server."""
    names = [f"tenant{n}.outbox" for n in range(count)]
    with (
        LocalPostgres("18", settings=SETTINGS) as server,
        psycopg.connect(server.dsn(), autocommit=True) as connection,
        fresh_folder() as folder,
    ):
        for name in names:
            connection.execute(f"CREATE SCHEMA {name.partition('.')[0]}")
        events = folder / "events"
        settings = {
            "CDC_POSTGRES__DSN": server.dsn(),
            "CDC_SOURCE": source,
            "CDC_OUTBOX__TABLES": ",".join(names),
            "CDC_SINK": "jsonl",
            "CDC_JSONL__PATH": str(events),
            "CDC_LOG__FORMAT": "console",
        }
        seconds = [_command(["init", "--yes"], settings, folder)]
        relay = Child(cdc(["run"], settings), folder, "relay")
        try:
            log, began = folder / "relay", time.monotonic()
            seconds.append(_until(lambda: "Connected" in log.read_text(), relay, began))
            began = time.monotonic()
            for name in names:
                connection.execute(
                    f"INSERT INTO {name} (aggregatetype, aggregateid, type)"
                    " VALUES ('order', '1', 'Placed')"
                )
            seconds.append(
                _until(lambda: events.read_bytes().count(b"\n") >= count, relay, began)
            )
            return seconds + [_command(words, settings, folder) for words in COMMANDS]
        finally:
            relay.stop()


def _command(words: list[str], settings: dict[str, str], folder: Path) -> float:
    began = time.monotonic()
    child = Child(cdc(words, settings), folder, words[0])
    try:
        # The server has no WAL limit, which `cdc status` reports.
        if child.wait(_DEADLINE_S) not in {0, _UNHEALTHY}:
            raise RuntimeError(f"cdc {words[0]} failed: {child.last_words()}")
    finally:
        child.stop()
    return time.monotonic() - began


def _until(is_done: Callable[[], bool], relay: Child, began: float) -> float:
    while not is_done():
        if not relay.is_running or time.monotonic() - began > _DEADLINE_S:
            raise RuntimeError(f"the relay did not get there: {relay.last_words()}")
        time.sleep(_POLL_S)
    return time.monotonic() - began
