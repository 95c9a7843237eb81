"""What ``emit()``, ``emit_many()`` and ``Inbox.take()`` cost beside the bare SQL."""

import asyncio
import json
import time
from contextlib import closing
from itertools import product
from typing import Any, Final
from uuid import uuid4
lazy from collections.abc import Callable, Sequence

import asyncpg
import django.conf
import django.db.transaction
import psycopg
import sqlalchemy.orm
from psycopg.conninfo import conninfo_to_dict

from bench.events import PAYLOAD_BYTES
from bench.figures import paired_ratio, spread
from bench.source import Source
from bench.table import Table, around
from walferry import Inbox, Message, emit, emit_many
lazy from bench.session import Session

type Call = Callable[[Any], Any]
type Rounds = tuple[list[float], list[float]]

_ROUNDS: Final = 31
_MOST_CALLS: Final = 250
_TARGET: Final = 1.25
_TIMEOUT_S: Final = 30
_OPTIONS: Final = f"-c statement_timeout={_TIMEOUT_S}s"
_PAYLOAD: Final = {"n": 1, "filler": "x" * PAYLOAD_BYTES}
_HEADERS: Final = {"traceparent": f"00-{'a' * 32}-{'b' * 16}-01", "tenant": "tenant-1"}
_INSERT: Final = (
    "INSERT INTO outbox (id, aggregatetype, aggregateid, type, payload, headers)"
    " VALUES ({}, 'order', {}, 'Placed', CAST({} AS jsonb), CAST({} AS jsonb))"
)
_PERCENT_INSERT: Final = _INSERT.replace("{}", "%s")
_INSERT_ID: Final = (
    "INSERT INTO walferry_inbox (consumer, event_id) VALUES (%s, %s)"
    " ON CONFLICT DO NOTHING"
)
_HEAD: Final = ("call", "us a transaction", "bare SQL, us", "ratio")
_METHOD: Final = (
    "BEGIN, one call and COMMIT on an open loopback connection, without fsync: a real"
    " commit adds the same to both. Django and SQLAlchemy use psycopg. Events have"
    " headers, and emit() looks for a trace if OpenTelemetry is loaded. Median"
    f" (lowest..highest) of {_ROUNDS} alternating rounds."
)

_BULK_TARGET: Final = 1.3
_BULK_SIZES: Final = (5, 500)
# Real payloads have many short strings, and each of their quotes has to be escaped.
_LINE: Final = {
    "sku": "sku-1",
    "quantity": 1,
    "price": "12.50",
    "name": "Blue shirt, size M",
    "tax": 19,
}
_ORDER: Final = {"id": 4711, "lines": [_LINE] * 12}
_BULK_INSERT: Final = (
    "INSERT INTO outbox (id, aggregatetype, aggregateid, type, payload)"
    " VALUES (%s, 'order', %s, 'Placed', %s)"
)
_BULK_HEAD: Final = (
    "driver",
    "events",
    "emit_many(), us",
    "executemany(), us",
    "ratio",
)
_BULK_METHOD: Final = (
    "The service's CPU time for one transaction, including the JSON encoding of its"
    f" 1 KB events. Median (lowest..highest) of {_ROUNDS} alternating rounds."
)


async def library(session: Session) -> None:
    """Time each call and its hand-written equivalent in turn."""
    count = min(_MOST_CALLS, max(20, session.options.events // 400))
    measurements = {
        "emit(), psycopg": _psycopg,
        "emit(), Django": _django,
        "emit(), SQLAlchemy": _sqlalchemy,
        "emit(), asyncpg": _asyncpg,
        "Inbox.take(), psycopg": _inbox,
    }
    report = session.report
    table = Table(title="Library calls", head=_HEAD, notes=[_METHOD])
    async with Source("18", session.broker.address) as source:
        await source.execute(Inbox.create_table())
        with report.table(table):
            for name, measure in measurements.items():
                ours, bare = await asyncio.to_thread(measure, source.dsn, count)
                ratio = paired_ratio(ours, bare)
                table.add(name, *map(around, (spread(ours), spread(bare), ratio)))
                report.keep("library", {"call": name, "us": ours, "bare": bare})
                if measure is not _inbox:
                    median = ratio.median if ratio else None
                    report.target(f"{name} / a plain INSERT", median, most=_TARGET)
        await _bulk_table(session, source.dsn)


async def _bulk_table(session: Session, dsn: str) -> None:
    report = session.report
    table = Table(title="Many events at once", head=_BULK_HEAD, notes=[_BULK_METHOD])
    with report.table(table):
        for driver, size in product(("psycopg", "Django"), _BULK_SIZES):
            ours, bare = await asyncio.to_thread(_bulk, dsn, driver, size)
            ratio = paired_ratio(ours, bare)
            figures = map(around, (spread(ours), spread(bare), ratio))
            table.add(driver, str(size), *figures)
            name = f"emit_many(), {driver}, {size} events"
            report.keep("library", {"call": name, "us": ours, "bare": bare})
            if size == max(_BULK_SIZES):
                median = ratio.median if ratio else None
                report.target(f"{name} / executemany(), CPU", median, most=_BULK_TARGET)


def _bulk(dsn: str, driver: str, size: int) -> Rounds:
    def run(call: Call, turns: Sequence[int]) -> None:
        for _ in turns:
            with django.db.transaction.atomic() if is_django else db.transaction():
                call(db)

    def ours(db: Any) -> None:
        emit_many(db, [("order", key, "Placed", _ORDER) for key in range(size)])

    def bare(db: Any) -> None:
        rows = [(uuid4(), str(key), json.dumps(_ORDER)) for key in range(size)]
        with db.cursor() as cursor:
            cursor.executemany(_BULK_INSERT, rows)

    is_django = driver == "Django"
    db = (
        _django_connection(dsn) if is_django else psycopg.connect(dsn, options=_OPTIONS)
    )
    turns = range(max(1, 50 // size))
    with closing(db):
        return _rounds(run, (ours, bare), lambda: turns, clock=time.thread_time)


def _rounds(
    run: Callable[[Call, Sequence[Any]], object],
    calls: tuple[Call, Call],
    inputs: Callable[[], Sequence[Any]],
    clock: Callable[[], float] = time.perf_counter,
) -> Rounds:
    """Return the microseconds per transaction of each call; one round warms up.

    ``run`` makes a call in one transaction for each of a round's ``inputs``.
    """
    taken: Rounds = [], []
    for _ in range(_ROUNDS + 1):
        for call, times in zip(calls, taken, strict=True):
            given = inputs()
            began = clock()
            run(call, given)
            times.append((clock() - began) / len(given) * 1e6)
    return taken[0][1:], taken[1][1:]


def _emit(db: Any) -> Any:
    return emit(db, "order", "4711", "Placed", _PAYLOAD, headers=_HEADERS)


def _values() -> tuple[str, ...]:
    return str(uuid4()), "4711", json.dumps(_PAYLOAD), json.dumps(_HEADERS)


def _insert(db: Any) -> None:
    with db.cursor() as cursor:
        cursor.execute(_PERCENT_INSERT, _values())


def _psycopg(dsn: str, count: int) -> Rounds:
    def run(call: Call, turns: Sequence[int]) -> None:
        for _ in turns:
            with db.transaction():
                call(db)

    with psycopg.connect(dsn, options=_OPTIONS) as db:
        return _rounds(run, (_emit, _insert), lambda: range(count))


def _django(dsn: str, count: int) -> Rounds:
    def run(call: Call, turns: Sequence[int]) -> None:
        for _ in turns:
            with django.db.transaction.atomic():
                call(db)

    with closing(_django_connection(dsn)) as db:
        return _rounds(run, (_emit, _insert), lambda: range(count))


def _django_connection(dsn: str) -> Any:
    if not django.conf.settings.configured:
        parts = conninfo_to_dict(dsn, options=_OPTIONS)
        engine = "django.db.backends.postgresql"
        database = {"ENGINE": engine, "NAME": parts.pop("dbname"), "OPTIONS": parts}
        django.conf.settings.configure(DATABASES={"default": database})
        django.setup()
    return django.db.connection


def _sqlalchemy(dsn: str, count: int) -> Rounds:
    def run(call: Call, turns: Sequence[int]) -> None:
        for _ in turns:
            with sqlalchemy.orm.Session(engine) as db, db.begin():
                call(db)

    def insert(db: Any) -> None:
        db.execute(statement, dict(zip("abcd", _values(), strict=True)))

    statement = sqlalchemy.text(_INSERT.format(":a", ":b", ":c", ":d"))
    parts = conninfo_to_dict(dsn, options=_OPTIONS)
    engine = sqlalchemy.create_engine("postgresql+psycopg://", connect_args=parts)
    try:
        return _rounds(run, (_emit, insert), lambda: range(count))
    finally:
        engine.dispose()


def _asyncpg(dsn: str, count: int) -> Rounds:
    async def run(call: Call, turns: Sequence[int]) -> None:
        for _ in turns:
            async with db.transaction():
                await call(db)

    statement = _INSERT.format("$1", "$2", "$3", "$4")
    parts = conninfo_to_dict(dsn)
    connecting = asyncpg.connect(
        **{name: parts[name] for name in ("host", "port", "user")},
        database=parts["dbname"],
        server_settings={"statement_timeout": f"{_TIMEOUT_S}s"},
    )
    with asyncio.Runner() as loop:
        db = loop.run(connecting)
        try:
            return _rounds(
                lambda call, turns: loop.run(run(call, turns)),
                (_emit, lambda db: db.execute(statement, *_values())),
                lambda: range(count),
            )
        finally:
            loop.run(db.close(timeout=_TIMEOUT_S))


def _inbox(dsn: str, count: int) -> Rounds:
    def run(call: Call, messages: Sequence[Message]) -> None:
        for message in messages:
            call(message)
            db.commit()

    inbox = Inbox("bench")
    with psycopg.connect(dsn, options=_OPTIONS) as db:
        calls: tuple[Call, Call] = (
            lambda message: inbox.take(db, message),
            lambda message: db.execute(_INSERT_ID, ("bench", message.ordered_by)),
        )
        return _rounds(run, calls, lambda: [_message() for _ in range(count)])


def _message() -> Message:
    key = str(uuid4()).encode()
    return Message(
        topic="orders",
        key=key,
        value=b"{}",
        headers=(("id", key),),
        ordered_by=key.decode(),
    )
