"""What ``Inbox.process()`` and ``run()`` cost, beside deduplicating by hand."""

import asyncio
import json
import time
from contextlib import closing
from functools import partial
from typing import Any, Final
from uuid import uuid4
lazy from collections.abc import Callable

import psycopg

from bench.consumer_backlogs import fill_redis
from bench.consumer_drivers import DRIVERS
from bench.figures import paired_ratio, spread
from bench.process import last_line_of, python
from bench.table import Table, around
from cdc.local import LocalPostgres, LocalRedis
from walferry import Inbox, Message, hold
lazy from bench.report import Report
lazy from bench.session import Session

_SIZES: Final = {"100 bytes": 100, "100 KB": 100_000}
_HANDLERS: Final = (1, 30)
_BY_HAND: Final = 0
_CALLS: Final = 50
_ROUNDS_PER_RUN: Final = 6
_TAKE: Final = (
    "INSERT INTO walferry_inbox (consumer, event_id) VALUES ('by hand', %s)"
    " ON CONFLICT DO NOTHING RETURNING true"
)
_METHOD: Final = (
    "The handler parses the payload and inserts one row. By hand, the same transaction"
    " first inserts the id, and nothing is retried, ordered or guarded. On loopback,"
    " with fsync. Median (lowest..highest) of alternating rounds."
)
_SOURCE: Final = (
    "From a Redis stream, one event at a time, with a pool or a session factory."
    " SQLAlchemy and Django use psycopg."
)


async def consumer_calls(session: Session) -> None:
    """Measure ``process()`` by its number of handlers, and ``run()`` by its driver."""
    with (
        closing(LocalPostgres("18", settings={"fsync": "on"})) as postgres,
        closing(LocalRedis()) as redis,
    ):
        await asyncio.to_thread(postgres.start)
        await asyncio.to_thread(redis.start)
        dsn = postgres.dsn()
        async with await psycopg.AsyncConnection.connect(dsn) as connection:
            await connection.execute(
                f"{Inbox.create_table()}; CREATE TABLE invoice (id int, total int)"
            )
        await _process(session.report, dsn, session.options.runs * _ROUNDS_PER_RUN)
        await _run(session, dsn, redis)


async def _process(report: Report, dsn: str, rounds: int) -> None:
    head = "payload and handlers", "events/s", "by hand", "ratio"
    table = Table(title="process() on psycopg", head=head, notes=[_METHOD])
    with report.table(table):
        for size, count in _SIZES.items():
            rates = await asyncio.to_thread(_process_rates, dsn, count, rounds)
            for handlers in _HANDLERS:
                name = f"{size}, {handlers}"
                _add(report, table, name, rates[handlers], rates[_BY_HAND])
            growth = paired_ratio(*(rates[handlers] for handlers in _HANDLERS))
            name = f"process()'s time, 30 handlers / 1, {size}"
            report.target(name, growth.median if growth else None, most=1.05)


def _process_rates(dsn: str, size: int, rounds: int) -> dict[int, list[float]]:
    """Return each round's rate, by the number of handlers."""

    def by_hand(event: Message) -> None:
        with db.transaction():
            if db.execute(_TAKE, (event.id,)).fetchone():
                _bill(db, event)

    value = json.dumps({"id": 1, "total": 12, "note": "x" * size}).encode()
    with psycopg.connect(dsn, autocommit=True) as db:
        calls: dict[int, Callable[[Message], object]] = {_BY_HAND: by_hand}
        for count in _HANDLERS:
            handlers = {f"Type{n}": _bill for n in range(count)} | {"*": hold}
            calls[count] = partial(Inbox("bench").process, db, handler=handlers)
        rates: dict[int, list[float]] = {count: [] for count in calls}
        for _ in range(rounds + 1):
            for count, call in calls.items():
                events = [_event(value) for _ in range(_CALLS)]
                began = time.perf_counter()
                for event in events:
                    call(event)
                rates[count].append(_CALLS / (time.perf_counter() - began))
    return {count: own[1:] for count, own in rates.items()}  # the first warms up


def _bill(db: Any, event: Message) -> None:
    db.execute("INSERT INTO invoice VALUES (%(id)s, %(total)s)", event.json())


def _event(value: bytes) -> Message:
    key = str(uuid4())
    headers = ("id", key.encode()), ("type", b"Type0")
    return Message(
        topic="orders", key=key.encode(), value=value, headers=headers, ordered_by=key
    )


async def _run(session: Session, dsn: str, redis: LocalRedis) -> None:
    events = min(max(session.options.events // 400, 50), 1000)
    counts = str(events), str(session.options.runs)
    head = "payload and driver", "events/s", "by hand", "ratio"
    table = Table(title="run() on each driver", head=head, notes=[_SOURCE, _METHOD])
    with session.report.table(table):
        for size, count in _SIZES.items():
            stream = await asyncio.to_thread(fill_redis, redis, events, count)
            for driver in DRIVERS:
                command = python(
                    *("-m", "bench.consumer_drivers", driver, dsn, redis.url, stream),
                    *counts,
                    # Its event loop has no other work that Django could block.
                    variables={"DJANGO_ALLOW_ASYNC_UNSAFE": "true"},
                )
                rates = json.loads(await last_line_of(command, driver))
                _add(session.report, table, f"{size}, {driver}", *rates)


def _add(
    report: Report, table: Table, name: str, ours: list[float], plain: list[float]
) -> None:
    figures = spread(ours), spread(plain), paired_ratio(ours, plain)
    table.add(name, *map(around, figures))
    reading = {"table": table.title, "row": name, "rates": ours, "by_hand": plain}
    report.keep("consumer-calls", reading)
