"""The consumers that ``bench/consumer.py`` compares; each runs in its own process.

Usage: ``python -m bench.consumer_loops LOOP DSN ADDRESS QUEUE EVENTS``, with a ``Loop``
as a JSON array. It prints its rate from the first event to the last commit, and its
peak memory.
"""

import json
import os
import sys
import threading
import time
from contextlib import ExitStack, closing
from typing import Any, Final, NamedTuple
from uuid import uuid4
lazy from collections.abc import Iterator

from psycopg_pool import ConnectionPool
lazy import boto3
lazy from confluent_kafka import Consumer
lazy from redis import Redis

from bench.usage import usage_of
from walferry import Inbox, Message
lazy from walferry.inbox import NatsStream, RabbitQueue, RedisStream, SqsQueue

KAFKA, RABBITMQ, REDIS, SQS = "Kafka", "RabbitMQ", "Redis", "SQS"
NATS: Final = "NATS"
RUN: Final = "run()"
PROCESS: Final = "process(), committing each offset"
NO_INBOX: Final = "no deduplication"


class Loop(NamedTuple):
    """A way to consume; only ``RUN`` works with every broker.

    Attributes:
        batch_size: the events per transaction.
        fails_every: 20 makes every twentieth event fail, on each attempt.

    """

    broker: str
    method: str = RUN
    batch_size: int = 1
    fails_every: int = 0

    def __str__(self) -> str:
        batches = f", batches of {self.batch_size}" * (self.batch_size > 1)
        failing = f", {100 / self.fails_every:g} % fail" if self.fails_every else ""
        return f"{self.broker}: {self.method}{batches}{failing}"


class _Billing:
    """A handler that inserts one row, and says when it has seen enough events."""

    def __init__(self, events: int, fails_every: int) -> None:
        self._unseen, self._fails_every = events, fails_every
        self._seen = bytearray()  # a flag for each order, since batches are repeated
        self.began = 0.0
        self.done = threading.Event()

    def __call__(self, connection: Any, event: Message) -> None:
        self.began = self.began or time.perf_counter()
        order = event.json()
        self._count(order["id"])
        if self._fails_every and order["id"] % self._fails_every == 0:
            raise KeyError("amount")
        connection.execute(
            "INSERT INTO invoice VALUES (%s, %s)", [order["id"], order["total"]]
        )

    def _count(self, order: int) -> None:
        self._seen += bytes(max(order + 1 - len(self._seen), 0))
        self._unseen -= not self._seen[order]
        self._seen[order] = True
        if self._unseen <= 0:
            self.done.set()

    def records(self, consumer: Any) -> Iterator[Any]:
        while not self.done.is_set():
            if (record := consumer.poll(1)) is not None:
                yield record


def connect(loop: Loop, address: str, queue: str, stack: ExitStack) -> Any:
    """Return the first argument of ``Inbox.run()``."""
    if loop.broker == RABBITMQ:
        return RabbitQueue(address, queue)
    if loop.broker == REDIS:
        return RedisStream(stack.enter_context(Redis.from_url(address)), queue)
    if loop.broker == NATS:
        return NatsStream(address, queue)
    if loop.broker == SQS:
        sqs = boto3.client("sqs", endpoint_url=address)
        return SqsQueue(stack.enter_context(closing(sqs)), queue)
    settings = {
        "bootstrap.servers": address,
        "group.id": str(uuid4()),
        "enable.auto.commit": loop.method == NO_INBOX,
        "enable.auto.offset.store": loop.method != RUN,
        "auto.offset.reset": "earliest",
        # The default prefetch, 64 MB, would hide any growth of ours.
        "queued.max.messages.kbytes": 2048,
        "fetch.queue.backoff.ms": 10,
    }
    consumer = stack.enter_context(closing(Consumer(settings)))
    consumer.subscribe([queue])
    return consumer


def _consume(loop: Loop, consumer: Any, pool: Any, bill: _Billing) -> None:
    inbox, size = Inbox("billing"), loop.batch_size
    if loop.method == RUN:
        inbox.run(
            consumer, pool, {"Placed": bill, "*": None}, batch_size=size, stop=bill.done
        )
        return
    with pool.connection() as connection:
        connection.autocommit = size == 1
        for count, record in enumerate(bill.records(consumer), 1):
            if loop.method == PROCESS:
                inbox.process(connection, record, bill)
                consumer.commit(message=record, asynchronous=False)
            else:
                bill(connection, Message(value=record.value()))
                if size > 1 and count % size == 0:
                    connection.commit()


def main(fields: str, dsn: str, address: str, queue: str, events: str) -> None:
    loop = Loop(*json.loads(fields))
    bill = _Billing(int(events), loop.fails_every)
    with ConnectionPool(dsn, min_size=1, open=False) as pool, ExitStack() as stack:
        _consume(loop, connect(loop, address, queue, stack), pool, bill)
        seconds = time.perf_counter() - bill.began
        with pool.connection() as connection:
            count = "SELECT count(*), count(DISTINCT order_id) FROM invoice"
            [(rows, orders)] = connection.execute(count)
    # The stop may leave a batch unfinished if one of its events has failed.
    least = int(events) * (0.5 if loop.fails_every else 1)
    assert rows == orders >= least, f"{rows} invoices for {orders} orders"
    usage = usage_of(os.getpid())
    assert usage is not None
    print(rows / seconds, usage.rss_peak_bytes)


if __name__ == "__main__":
    main(*sys.argv[1:])
