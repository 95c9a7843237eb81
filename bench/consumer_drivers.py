"""One driver's ``Inbox.run()`` beside a hand-written loop, in a process of its own.

Usage: ``python -m bench.consumer_drivers DRIVER DSN REDIS STREAM EVENTS ROUNDS``. It
prints the rates of both as JSON. Each round reads the stream under a new name.
"""

import asyncio
import json
import sys
import threading
import time
from contextlib import AsyncExitStack
from typing import Any, Final, NamedTuple
from uuid import uuid4
lazy from collections.abc import Awaitable, Callable

import redis
import redis.asyncio
from psycopg.conninfo import conninfo_to_dict
lazy import asyncpg
lazy import django.conf
lazy from django.db import connection, transaction
lazy from psycopg_pool import ConnectionPool
lazy from sqlalchemy import create_engine, orm, text

from walferry import Inbox, Message, hold
from walferry.inbox import RedisStream

_TAKE: Final = (
    "INSERT INTO walferry_inbox (consumer, event_id) VALUES ({}, {})"
    " ON CONFLICT DO NOTHING RETURNING true"
)
_BILL: Final = "INSERT INTO invoice VALUES ({}, {})"
_PER_READ: Final = 100


class _Driver(NamedTuple):
    """A database, its handler, and the transaction that one would write by hand."""

    database: Any
    bill: Callable[[Any, Any], Any]
    by_hand: Callable[[str, str, bytes], Any]
    is_async: bool = False


async def _psycopg(dsn: str, stack: AsyncExitStack) -> _Driver:
    def bill(db: Any, order: Any) -> None:
        db.execute(insert, (order["id"], order["total"]))

    def by_hand(name: str, event_id: str, payload: bytes) -> None:
        with pool.connection() as db:
            if db.execute(take, (name, event_id)).fetchone():
                bill(db, json.loads(payload))

    take, insert = (one.format("%s", "%s") for one in (_TAKE, _BILL))
    pool = stack.enter_context(ConnectionPool(dsn, min_size=1, open=False))
    return _Driver(pool, bill, by_hand)


async def _asyncpg(dsn: str, stack: AsyncExitStack) -> _Driver:
    def bill(db: Any, order: Any) -> Any:
        return db.execute(insert, order["id"], order["total"])

    async def by_hand(name: str, event_id: str, payload: bytes) -> None:
        async with pool.acquire() as db, db.transaction():
            if await db.fetchval(take, name, event_id):
                await bill(db, json.loads(payload))

    take, insert = (one.format("$1", "$2") for one in (_TAKE, _BILL))
    parts = conninfo_to_dict(dsn)
    parts = {"database": parts["dbname"]} | {
        name: parts[name] for name in ("host", "port", "user")
    }
    pool = await stack.enter_async_context(asyncpg.create_pool(min_size=1, **parts))
    return _Driver(pool, bill, by_hand, is_async=True)


async def _sqlalchemy(dsn: str, stack: AsyncExitStack) -> _Driver:
    def bill(db: Any, order: Any) -> None:
        db.execute(insert, {"a": order["id"], "b": order["total"]})

    def by_hand(name: str, event_id: str, payload: bytes) -> None:
        with sessions.begin() as db:
            if db.scalar(take, {"a": name, "b": event_id}):
                bill(db, json.loads(payload))

    take, insert = (text(one.format(":a", ":b")) for one in (_TAKE, _BILL))
    engine = create_engine("postgresql+psycopg://", connect_args=conninfo_to_dict(dsn))
    stack.callback(engine.dispose)
    sessions = orm.sessionmaker(engine)
    return _Driver(sessions, bill, by_hand)


async def _django(dsn: str, stack: AsyncExitStack) -> _Driver:
    def bill(db: Any, order: Any) -> None:
        with db.cursor() as cursor:
            cursor.execute(insert, (order["id"], order["total"]))

    def by_hand(name: str, event_id: str, payload: bytes) -> None:
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute(take, (name, event_id))
            if cursor.fetchone():
                bill(connection, json.loads(payload))

    take, insert = (one.format("%s", "%s") for one in (_TAKE, _BILL))
    parts = conninfo_to_dict(dsn)
    engine = "django.db.backends.postgresql"
    database = {"ENGINE": engine, "NAME": parts.pop("dbname"), "OPTIONS": parts}
    django.conf.settings.configure(DATABASES={"default": database})
    django.setup()
    stack.callback(connection.close)
    return _Driver(connection, bill, by_hand)


DRIVERS: Final[dict[str, Callable[[str, AsyncExitStack], Awaitable[_Driver]]]] = {
    "psycopg": _psycopg,
    "asyncpg": _asyncpg,
    "SQLAlchemy": _sqlalchemy,
    "Django": _django,
}


class _Rounds(NamedTuple):
    """Each method applies the stream's events once, and returns their rate."""

    driver: _Driver
    client: Any
    stream: str
    events: int

    async def with_run(self) -> float:
        inbox, stop, left = Inbox(uuid4().hex), threading.Event(), self.events

        def bill(db: Any, event: Message) -> Any:
            nonlocal left
            if not (left := left - 1):
                stop.set()
            return self.driver.bill(db, event.json())

        source, began = RedisStream(self.client, self.stream), time.perf_counter()
        handlers = {"Placed": bill, "*": hold}
        await self._result(inbox.run(source, self.driver.database, handlers, stop=stop))
        assert inbox.status().applied == self.events
        return self.events / (time.perf_counter() - began)

    async def by_hand(self) -> float:
        client, stream, name, done = self.client, self.stream, uuid4().hex, 0
        began = time.perf_counter()
        await self._result(client.xgroup_create(stream, name, "0"))
        while done < self.events:
            reading = client.xreadgroup(name, "main", {stream: ">"}, _PER_READ)
            [(_, entries)] = await self._result(reading)
            for _, fields in entries:
                event = fields[b"id"].decode(), fields[b"cdc.payload"]
                await self._result(self.driver.by_hand(name, *event))
            await self._result(client.xack(stream, name, *dict(entries)))
            done += len(entries)
        return self.events / (time.perf_counter() - began)

    async def _result(self, value: Any) -> Any:
        return await value if self.driver.is_async else value


async def _main(name: str, dsn: str, url: str, stream: str, *counts: str) -> None:
    events, count = map(int, counts)
    async with AsyncExitStack() as stack:
        driver = await DRIVERS[name](dsn, stack)
        client = (
            await stack.enter_async_context(redis.asyncio.Redis.from_url(url))
            if driver.is_async
            else stack.enter_context(redis.Redis.from_url(url))
        )
        rounds = _Rounds(driver, client, stream, events)
        pairs = [
            (await rounds.with_run(), await rounds.by_hand()) for _ in range(count + 1)
        ]
    print(json.dumps(list(zip(*pairs[1:], strict=True))))  # the first warms up


if __name__ == "__main__":
    asyncio.run(_main(*sys.argv[1:]))
