"""``cdc erase`` against a plain DELETE, in a small and a large outbox and inbox."""

import asyncio
import time
from collections.abc import Iterator
from contextlib import closing
from typing import Any, Final
lazy from pathlib import Path

import orjson
import psycopg

from bench.process import Child, fresh_folder
from bench.source import SETTINGS
from bench.table import Table, number
from bench.walferry import cdc
from cdc.local import LocalPostgres
from walferry import Inbox
from walferry.outbox import create_table
lazy from bench.session import Session

type Connection = psycopg.Connection[Any]

_DEADLINE_S: Final = 600.0
_EVENTS_PER_KEY: Final = 5
_HEAD: Final = "rows", "keys", "cdc erase s", "DELETE s", "ratio"
_NOTE: Final = (
    f"Each key has {_EVENTS_PER_KEY} events in the outbox, and the inbox has stored"
    " them all. The command's time includes its start. The plain way is one DELETE for"
    " each table."
)
_EVENTS: Final = """
INSERT INTO outbox (id, aggregatetype, aggregateid, type, payload)
SELECT uuidv7(), 'customer', n %% %s, 'Changed', to_jsonb(repeat('x', 200))
FROM generate_series(1, %s) AS n
"""
_STORED: Final = """
INSERT INTO walferry_inbox_failed
    (consumer, event_id, is_parked, attempts, ordered_by, topic, key, value, headers)
SELECT 'billing', id, true, 1, aggregateid, 'outbox.event.customer',
    convert_to(aggregateid, 'UTF8'), convert_to(payload::text, 'UTF8'),
    json_build_array(json_build_array('id', id), json_build_array('type', type))
FROM outbox
"""
_DELETE_ROWS: Final = """
DELETE FROM outbox WHERE aggregatetype = 'customer' AND aggregateid = ANY (%s)
"""
_DELETE_STORED: Final = "DELETE FROM walferry_inbox_failed WHERE key = ANY (%s)"


async def erase(session: Session) -> None:
    """Measure with 10,000 and a million rows by default."""
    report, large = session.report, session.options.events * 2
    with report.table(Table(title="cdc erase", head=_HEAD, notes=[_NOTE])) as table:
        for rows in large // 100, large:
            for keys, ours_s, plain_s in await asyncio.to_thread(list, measure(rows)):
                figures = map(number, (ours_s, plain_s, ours_s / plain_s))
                table.add(f"{rows:,}", f"{keys:,}", *figures)
                seconds = {"erase_s": ours_s, "plain_s": plain_s}
                report.keep("erase", {"rows": rows, "keys": keys} | seconds)


def measure(rows: int) -> Iterator[tuple[int, float, float]]:
    """Yield a number of keys, and the seconds of the command and of the plain way."""
    with (
        closing(LocalPostgres("18", settings=SETTINGS)) as postgres,
        fresh_folder() as folder,
    ):
        postgres.start()
        dsn, first = postgres.dsn(), 0
        with psycopg.connect(dsn, autocommit=True) as connection:
            _load(connection, rows)
            _pass_rows(dsn, folder)
            for count in 1, rows // 100:
                keys = [str(key) for key in range(first, first + count)]
                first += count
                plain_s = _delete(connection, keys)
                yield count, _erase(dsn, folder, keys), plain_s


def _load(connection: Connection, rows: int) -> None:
    for statement in create_table(), Inbox.create_table():
        connection.execute(statement.encode())
    connection.execute(_EVENTS, [rows // _EVENTS_PER_KEY, rows])
    connection.execute(_STORED)
    connection.execute("VACUUM ANALYZE")


def _pass_rows(dsn: str, folder: Path) -> None:
    """Let a relay store a position after the rows, without publishing them."""
    _command(dsn, folder, "init", "--yes")
    relay = Child(cdc(["run"], _settings(dsn, folder)), folder)
    try:
        stored = folder / "events.position"
        while not (stored.exists() and b'"horizon"' in stored.read_bytes()):
            if not relay.is_running:
                raise RuntimeError(f"the relay ended: {relay.last_words()}")
            time.sleep(0.1)
        _command(dsn, folder, "erase", "customer", "0", "--dry-run")  # waits for it
    finally:
        relay.stop()


def _delete(connection: Connection, keys: list[str]) -> float:
    began = time.perf_counter()
    with connection.transaction(force_rollback=True):
        connection.execute(_DELETE_ROWS, [keys])
        connection.execute(_DELETE_STORED, [[key.encode() for key in keys]])
    return time.perf_counter() - began


def _erase(dsn: str, folder: Path, keys: list[str]) -> float:
    (folder / "keys").write_text("\n".join(keys), "utf-8")
    options = "--keys-from", str(folder / "keys"), "--inbox", dsn, "--yes", "--json"
    began = time.perf_counter()
    printed = _command(dsn, folder, "erase", "customer", *options)
    seconds = time.perf_counter() - began
    counts = [group["count"] for group in orjson.loads(printed)["events"]]
    if counts != [len(keys) * _EVENTS_PER_KEY] * 2:
        raise RuntimeError(f"cdc erase has not erased all events: {counts}")
    return seconds


def _settings(dsn: str, folder: Path) -> dict[str, str]:
    return {
        "CDC_POSTGRES__DSN": dsn,
        "CDC_SNAPSHOT": "never",
        "CDC_SINK": "jsonl",
        "CDC_JSONL__PATH": str(folder / "events"),
    }


def _command(dsn: str, folder: Path, *words: str) -> bytes:
    with fresh_folder() as own:
        child = Child(cdc(list(words), _settings(dsn, folder)), own, "out")
        if child.wait(_DEADLINE_S):
            raise RuntimeError(f"cdc {words[0]} failed: {child.last_words()}")
        return (own / "out").read_bytes()
