"""The consumers that ``bench/concurrency.py`` compares; each runs in its own process.

Usage: ``python -m bench.slow_consumers WORK DSN ADDRESS QUEUE``, with a ``Work`` as a
JSON array. It prints a ``Result`` in the same form.
"""

import asyncio
import json
import os
import sys
import threading
import time
from contextlib import ExitStack
from statistics import median
from typing import Any, Final, NamedTuple
from uuid import uuid4
lazy from collections.abc import Callable

import psycopg
from psycopg_pool import AsyncConnectionPool, ConnectionPool
lazy from faststream.confluent import KafkaBroker
lazy from faststream.rabbit import Channel, RabbitBroker, RabbitQueue
lazy from faststream.redis import RedisBroker, StreamSub

from bench.consumer_loops import KAFKA, RABBITMQ, RUN, SQS, Loop, connect
from bench.usage import usage_of
from walferry import Inbox, Message

FASTSTREAM: Final = "FastStream"
BARE_SQS: Final = "boto3 alone, receiving and deleting"
INVOICES: Final = "CREATE TABLE invoice (consumer text, order_id int)"
_INSERT: Final = "INSERT INTO invoice VALUES (%s, %s)"
_COUNT: Final = (
    "SELECT count(*), count(DISTINCT order_id) FROM invoice WHERE consumer = %s"
)
_SETTLE_S: Final = 1.5


class Work(NamedTuple):
    """A consumer and its task.

    Attributes:
        events: how many it handles before it stops.
        wait_ms: how long the handler waits, as if for another service.
        fails_every: 20 makes every twentieth event fail after that, on each attempt.
        idle_s: how long it keeps running after the last event.

    """

    broker: str
    workers: int
    wait_ms: int
    events: int
    method: str = RUN
    fails_every: int = 0
    idle_s: float = 0

    def __str__(self) -> str:
        if self.method == BARE_SQS:
            return f"{self.broker}: {self.method}"
        workers = f"{self.workers} worker{'s' * (self.workers > 1)}"
        failing = f", {100 / self.fails_every:g} % fail" if self.fails_every else ""
        return f"{self.broker}, {self.wait_ms} ms: {self.method}, {workers}{failing}"


class Result(NamedTuple):
    """``cpu`` and ``idle_cpu`` are in cores."""

    rate: float
    cpu: float
    peak_bytes: int
    median_delay_s: float
    idle_cpu: float


class _Clocks(NamedTuple):
    wall_s: float
    cpu_s: float

    @classmethod
    def now(cls) -> _Clocks:
        return cls(time.perf_counter(), time.process_time())

    def cores_since(self, earlier: _Clocks) -> float:
        return (self.cpu_s - earlier.cpu_s) / (self.wall_s - earlier.wall_s)


class _Progress:
    """Times the handlers, from the start of the first to the end of the last."""

    def __init__(self, work: Work) -> None:
        self.work, self.name = work, uuid4().hex
        self.done = threading.Event()
        self.idle_cpu = 0.0
        self._began: _Clocks | None = None
        self._ended = _Clocks.now()
        self._delays_s: dict[int, float] = {}

    def begin(self) -> None:
        self._began = self._began or _Clocks.now()

    def end(self, order: dict[str, Any]) -> None:
        self._ended = _Clocks.now()
        self._delays_s[order["id"]] = time.time() - order["sent"]
        if len(self._delays_s) >= self.work.events:
            self.done.set()

    def idle_then(self, stop: Callable[[], None]) -> None:
        self.done.wait()
        time.sleep(_SETTLE_S)
        began = _Clocks.now()
        time.sleep(self.work.idle_s)
        self.idle_cpu = _Clocks.now().cores_since(began)
        stop()

    def result(self, applied: int) -> Result:
        usage = usage_of(os.getpid())
        assert usage is not None
        assert self._began is not None
        return Result(
            rate=applied / (self._ended.wall_s - self._began.wall_s),
            cpu=self._ended.cores_since(self._began),
            peak_bytes=usage.rss_peak_bytes,
            median_delay_s=median(self._delays_s.values()),
            idle_cpu=self.idle_cpu,
        )


def _run(progress: _Progress, dsn: str, address: str, queue: str) -> None:
    work, stop = progress.work, progress.done

    def bill(connection: Any, event: Message) -> None:
        progress.begin()
        order = event.json()
        time.sleep(work.wait_ms / 1000)
        connection.execute(_INSERT, [progress.name, order["id"]])
        progress.end(order)
        if work.fails_every and order["id"] % work.fails_every == 0:
            raise KeyError("amount")

    if work.idle_s:
        stop = threading.Event()
        threading.Thread(
            target=progress.idle_then, args=[stop.set], daemon=True
        ).start()
    pool = ConnectionPool(dsn, min_size=work.workers + 1, open=False)
    with pool, ExitStack() as stack:
        pool.wait()
        source = connect(Loop(work.broker), address, queue, stack)
        Inbox(progress.name).run(
            source,
            pool,
            {"Placed": bill, "*": None},
            concurrency=work.workers,
            stop=stop,
        )


async def _run_faststream(
    progress: _Progress, dsn: str, address: str, queue: str
) -> None:
    broker, subscriber = _faststream(progress.work, address, queue)
    pool = AsyncConnectionPool(dsn, min_size=progress.work.workers, open=False)

    async def bill(body: Any) -> None:
        if progress.done.is_set():
            return
        progress.begin()
        if "cdc.payload" in body:  # a Redis entry's fields
            body = body["cdc.payload"]
        order = body if isinstance(body, dict) else json.loads(body)
        async with pool.connection() as connection:
            await asyncio.sleep(progress.work.wait_ms / 1000)
            await connection.execute(_INSERT, [progress.name, order["id"]])
            progress.end(order)

    subscriber(bill)
    async with pool:
        await pool.wait()
        await broker.start()
        await asyncio.to_thread(progress.done.wait)
        await asyncio.sleep(2 * progress.work.wait_ms / 1000)  # the running handlers
        await broker.stop()


def _faststream(work: Work, address: str, queue: str) -> tuple[Any, Any]:
    """Return a broker, and the decorator for its handler."""
    broker: Any
    if work.broker == KAFKA:
        broker = KafkaBroker(address, logger=None)
        return broker, broker.subscriber(
            queue,
            group_id=uuid4().hex,
            auto_offset_reset="earliest",
            max_workers=work.workers,
        )
    if work.broker == RABBITMQ:
        broker = RabbitBroker(address, logger=None)
        channel = Channel(prefetch_count=work.workers)
        return broker, broker.subscriber(
            RabbitQueue(queue, declare=False), channel=channel
        )
    broker = RedisBroker(address, logger=None)
    stream = StreamSub(queue, last_id="0", max_records=100)
    return broker, broker.subscriber(stream=stream, max_workers=work.workers)


def _drain_sqs(progress: _Progress, address: str, queue: str) -> None:
    """Make the requests that any loop needs, one at a time, and nothing else."""
    with ExitStack() as stack:
        sqs = connect(Loop(SQS), address, queue, stack).sqs
        progress.begin()
        while not progress.done.is_set():
            messages = sqs.receive_message(
                QueueUrl=queue, MessageAttributeNames=["All"], MaxNumberOfMessages=10
            )["Messages"]
            entries = [
                {"Id": one["MessageId"], "ReceiptHandle": one["ReceiptHandle"]}
                for one in messages
            ]
            sqs.delete_message_batch(QueueUrl=queue, Entries=entries)
            for one in messages:
                progress.end(json.loads(one["Body"]))


def _consume(progress: _Progress, dsn: str, address: str, queue: str) -> int:
    """Return the number of applied events."""
    work = progress.work
    if work.method == BARE_SQS:
        _drain_sqs(progress, address, queue)
        return work.events
    if work.method == FASTSTREAM:
        asyncio.run(_run_faststream(progress, dsn, address, queue))
    else:
        _run(progress, dsn, address, queue)
    with psycopg.connect(dsn) as connection:
        [(rows, orders)] = connection.execute(_COUNT, [progress.name])
    least = work.events * (0.8 if work.fails_every else 1)
    assert rows == orders >= least, f"{rows} invoices for {orders} orders"
    return int(rows)


def main(fields: str, dsn: str, address: str, queue: str) -> None:
    progress = _Progress(Work(*json.loads(fields)))
    print(json.dumps(progress.result(_consume(progress, dsn, address, queue))))


if __name__ == "__main__":
    main(*sys.argv[1:])
