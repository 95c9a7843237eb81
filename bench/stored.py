"""How fast stored events drain once their handler is deployed, beside live traffic."""

import asyncio
import threading
import time
from collections import Counter
from contextlib import closing
from itertools import batched
from typing import Any, Final
from uuid import uuid4
lazy from collections.abc import Callable, Mapping

from psycopg_pool import ConnectionPool
from redis import Redis

from bench.table import Table, number
from cdc.local import LocalPostgres, LocalRedis
from walferry import Inbox, Message, hold
from walferry.inbox import RedisStream
lazy from bench.session import Session

_LIVE, _STORED = "Placed", "Refunded"
_DEADLINE_S: Final = 1800.0
_BATCH: Final = 500
_HEAD: Final = "stored", "keys", "batch_size", "stored/s", "live/s", "alone", "ratio"
_NOTE: Final = (
    "run() from Redis on psycopg, with fsync; the handler inserts one row. The stored"
    " events were held for want of a handler. Live events wait in the stream"
    " throughout, and `alone` is their rate without stored ones."
)


async def stored(session: Session) -> None:
    """Measure with 5,000 and 50,000 stored events by default."""
    report, events = session.report, session.options.events
    table = Table(title="Stored events", head=_HEAD, notes=[_NOTE])
    with (
        closing(LocalPostgres("18", settings={"fsync": "on"})) as postgres,
        closing(LocalRedis()) as redis,
        report.table(table),
    ):
        await asyncio.to_thread(postgres.start)
        await asyncio.to_thread(redis.start)
        few, many, rates = events // 100, events // 10, []
        for count, keys, size in (
            (few, few, 1),
            (few, few, _BATCH),
            (few, 1, _BATCH),
            (many, many, _BATCH),
        ):
            servers = postgres.dsn(), redis.url
            figures = await asyncio.to_thread(_measure, *servers, count, keys, size)
            rate, live, alone = figures
            cells = map(number, (*figures, live / alone))
            table.add(f"{count:,}", f"{keys:,}", str(size), *cells)
            case = {"events": count, "keys": keys, "batch_size": size}
            report.keep("stored", case | {"rate": rate, "live": live})
            rates.append(rate)
        singly, *in_batches = rates
        gain = min(in_batches) / singly
        report.target("stored events in batches / one at a time", gain, least=10)
        report.target("live rate while stored events drain", live / alone, least=0.5)


def _measure(
    dsn: str, url: str, count: int, keys: int, size: int
) -> tuple[float, float, float]:
    """Return the stored events' rate, and the live rate then and without them."""
    with (
        ConnectionPool(dsn, min_size=2, open=False) as pool,
        Redis.from_url(url) as redis,
    ):
        consumer = _Consumer(pool, redis)
        both = {_LIVE: consumer.apply, _STORED: consumer.apply, "*": hold}
        alone = max(count // (5 if size == 1 else 1), 100)
        consumer.send(_LIVE, alone)
        alone_s = consumer.run(both, size, lambda done: done[_LIVE] == alone)
        consumer.send(_STORED, count, keys)
        consumer.send(_LIVE, 1)
        before = {_LIVE: consumer.apply, "*": hold}
        consumer.run(before, _BATCH, lambda done: done[_LIVE] == 1)

        def has_drained(done: Counter[str]) -> bool:
            if consumer.sent - consumer.applied - count + done[_STORED] < 5000:
                consumer.send(_LIVE, 5000)
            return done[_STORED] == count

        consumer.send(_LIVE, 5000)
        seconds = consumer.run(both, size, has_drained)
        return count / seconds, consumer.done[_LIVE] / seconds, alone / alone_s


class _Consumer:
    """One inbox and its stream, through several deploys."""

    def __init__(self, pool: ConnectionPool[Any], redis: Redis) -> None:
        self._pool, self._redis, self._name = pool, redis, uuid4().hex
        self.sent = self.applied = 0
        self.done = Counter[str]()
        with pool.connection() as connection:
            connection.execute(Inbox.create_table())
            connection.execute("CREATE TABLE IF NOT EXISTS effect (id text)")

    def send(self, kind: str, count: int, keys: int = 0) -> None:
        """Append events, each with a key of its own unless ``keys`` limits them."""
        for numbers in batched(range(self.sent, self.sent + count), 5000, strict=False):
            with self._redis.pipeline(transaction=False) as pipeline:
                for one in numbers:
                    key = f"{kind} {one % keys if keys else one}"
                    fields = {"cdc.key": key, "cdc.payload": "x" * 1000, "type": kind}
                    pipeline.xadd(self._name, fields | {"id": str(uuid4())})
                pipeline.execute()
        self.sent += count

    def apply(self, connection: Any, event: Message) -> None:
        connection.execute("INSERT INTO effect VALUES (%s)", [event.id])
        self.done[event.type] += 1
        self.applied += 1

    def run(
        self,
        handlers: Mapping[str, Any],
        size: int,
        ends: Callable[[Counter[str]], bool],
    ) -> float:
        """Run until ``ends`` accepts the applied events' counts; return the seconds."""
        self.done.clear()
        stop, began, ended = threading.Event(), time.monotonic(), []

        def watch() -> None:
            while not stop.wait(0.02) and time.monotonic() < began + _DEADLINE_S:
                if ends(self.done):
                    ended.append(time.monotonic())
                    break
            stop.set()

        threading.Thread(target=watch, daemon=True).start()
        stream = RedisStream(self._redis, self._name)
        try:
            Inbox(self._name).run(
                stream, self._pool, handlers, batch_size=size, stop=stop
            )
        finally:
            stop.set()
        if not ended:
            raise TimeoutError(f"the consumer got only as far as {dict(self.done)}")
        return ended[0] - began
