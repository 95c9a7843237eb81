"""How fast a consumer applies events from each broker, with ``Inbox.run()`` or not."""

import asyncio
import json
from contextlib import closing
from functools import partial
from statistics import median
from typing import Final, NamedTuple
lazy from collections.abc import Callable

import psycopg

from bench.broker import PARTITIONS
from bench.consumer_backlogs import (
    TOPIC,
    fill_kafka,
    fill_nats,
    fill_new_topic,
    fill_rabbitmq,
    fill_redis,
    fill_sqs,
)
from bench.consumer_loops import (
    KAFKA,
    NATS,
    NO_INBOX,
    PROCESS,
    RABBITMQ,
    REDIS,
    SQS,
    Loop,
)
from bench.figures import paired_ratio, spread
from bench.process import last_line_of, python
from bench.table import Table, around, mebibytes, number
from cdc.local import LocalNats, LocalPostgres, LocalRabbitmq, LocalRedis, LocalSqs
from cdc.local.aws import aws_environment
from walferry import Inbox
lazy from bench.report import Report
lazy from bench.session import Session

_BATCH: Final = 500
_EACH_OFFSET: Final = Loop(KAFKA, PROCESS)
_SINGLY: Final = Loop(KAFKA)
_BATCHES: Final = Loop(KAFKA, batch_size=_BATCH)
_RARE: Final = 200
_FREQUENT: Final = 20
# Slower loops apply a smaller part of the backlog, so that each takes a few seconds.
_SHARES: Final = {
    _EACH_OFFSET: 0.05,
    _SINGLY: 0.1,
    _BATCHES: 1.0,
    Loop(KAFKA, fails_every=_RARE): 0.15,
    Loop(KAFKA, batch_size=_BATCH, fails_every=_RARE): 0.5,
    # These two are long enough for the retries to compete.
    Loop(KAFKA, fails_every=_FREQUENT): 0.4,
    Loop(KAFKA, batch_size=_BATCH, fails_every=_FREQUENT): 0.4,
    Loop(KAFKA, NO_INBOX): 0.25,
    Loop(KAFKA, NO_INBOX, _BATCH): 1.0,
    Loop(RABBITMQ): 0.1,
    Loop(RABBITMQ, batch_size=_BATCH): 0.5,
    Loop(REDIS): 0.1,
    Loop(REDIS, batch_size=_BATCH): 1.0,
    Loop(NATS): 0.1,
    Loop(NATS, batch_size=_BATCH): 1.0,
    Loop(SQS): 0.05,
    Loop(SQS, batch_size=_BATCH): 0.05,
}
_QUEUES: Final = {
    RABBITMQ: (LocalRabbitmq, fill_rabbitmq),
    REDIS: (LocalRedis, fill_redis),
    NATS: (LocalNats, fill_nats),
    SQS: (LocalSqs, fill_sqs),
}
_TARGETS: Final = (
    (_SINGLY, _EACH_OFFSET, 1.8),
    (_BATCHES, _EACH_OFFSET, 15),
    (_BATCHES, Loop(KAFKA, NO_INBOX), 1),
    (_SINGLY._replace(fails_every=_FREQUENT), _SINGLY, 0.5),
    (_BATCHES._replace(fails_every=_RARE), _BATCHES, 0.33),
    *(
        (_BATCHES._replace(fails_every=n), _SINGLY._replace(fails_every=n), 1)
        for n in (_RARE, _FREQUENT)
    ),
)
_GROWTH: Final = 4
_TOPICS: Final = 100
_PAUSED_GROWTH: Final = 20
_PAUSED_METHOD: Final = (
    "Resident memory, from when the state is `paused`. Synchronous clients and psycopg;"
    " confluent-kafka prefetches at most 2 MB."
)
_METHOD: Final = (
    "confluent-kafka, pika, redis-py, nats-py or boto3, and psycopg, on loopback, with"
    " fsync and synchronous commits."
    " RabbitMQ has a quorum queue, and SQS is ElasticMQ's FIFO"
    " queue. The handler inserts one row. Only applied events count. Median"
    " (lowest..highest) of alternating runs, for one broker after the other."
)


class _Result(NamedTuple):
    rate: float
    peak_bytes: float


async def consumer(session: Session) -> None:
    """Run each broker's loops in turn, and Kafka's batches on a longer backlog too."""
    backlog, kafka = max(1000, session.options.events // 20), session.broker.address
    events = {loop: int(backlog * share) for loop, share in _SHARES.items()}
    results: dict[Loop, list[_Result]] = {loop: [] for loop in events}

    def turns(broker: str) -> list[Loop]:
        return [loop for loop in events if loop.broker == broker] * session.options.runs

    with closing(LocalPostgres("18", settings={"fsync": "on"})) as postgres:
        await asyncio.to_thread(postgres.start)
        measure = partial(_measure, postgres.dsn())
        async with session.broker.topics([TOPIC]):
            await fill_kafka(kafka, range(backlog))
            await measure(_EACH_OFFSET, kafka, TOPIC, backlog // 10)  # warms up the JVM
            for loop in turns(KAFKA):
                results[loop].append(await measure(loop, kafka, TOPIC, events[loop]))
            await fill_kafka(kafka, range(backlog, backlog * _GROWTH))
            longer = await measure(_BATCHES, kafka, TOPIC, backlog * _GROWTH)
        wide = await _measure_many_partitions(session, postgres.dsn(), events[_SINGLY])
        for broker, (new_server, fill) in _QUEUES.items():
            with closing(new_server()) as server:
                await asyncio.to_thread(server.start)
                for loop in turns(broker):
                    queue = await asyncio.to_thread(fill, server, events[loop])
                    result = await measure(loop, server.url, queue, events[loop])
                    results[loop].append(result)
    _report(session.report, results, longer)
    name = f"{_SINGLY}, {_TOPICS * PARTITIONS} partitions / {PARTITIONS}"
    usual = median(one.rate for one in results[_SINGLY])
    session.report.target(name, wide.rate / usual, least=0.8)


async def _measure_many_partitions(session: Session, dsn: str, events: int) -> _Result:
    """Spread the events over many topics, each of whose partitions has a bookmark."""
    kafka, names = session.broker.address, [f"wide-{n}" for n in range(_TOPICS)]
    async with session.broker.topics(names):
        for first, name in enumerate(names):
            await fill_kafka(kafka, range(first, events, _TOPICS), name)
        return await _measure(dsn, _SINGLY, kafka, "^wide-.*", events)


def _report(
    report: Report, results: dict[Loop, list[_Result]], longer: _Result
) -> None:
    rates = {loop: [one.rate for one in runs] for loop, runs in results.items()}
    peaks = {loop: max(one.peak_bytes for one in results[loop]) for loop in results}
    head = "loop", "events/s", "ratio", "peak MiB"
    table = Table(title="Consumers", head=head, notes=[_METHOD])
    with report.table(table):
        for loop, own in rates.items():
            name, peak = str(loop), peaks[loop]
            ratio = paired_ratio(own, rates[_EACH_OFFSET])
            table.add(name, around(spread(own)), around(ratio), mebibytes(peak))
            report.keep("consumer", {"loop": name, "rates": own, "peak": peak})
    for ours, other, least in _TARGETS:
        ratio = paired_ratio(rates[ours], rates[other])
        report.target(f"{ours} / {other}", ratio.median if ratio else None, least=least)
    growth = longer.peak_bytes / peaks[_BATCHES]
    report.target(f"consumer's memory, {_GROWTH} times the backlog", growth, most=1.1)


async def _measure(
    dsn: str, loop: Loop, address: str, queue: str, events: int
) -> _Result:
    async with await psycopg.AsyncConnection.connect(dsn) as connection:
        await connection.execute(
            "DROP TABLE IF EXISTS invoice, walferry_inbox, walferry_inbox_failed;"
            f" {Inbox.create_table()}; CREATE TABLE invoice (order_id int, total int)"
        )
    command = python(
        *("-m", "bench.consumer_loops", json.dumps(loop)),
        *(dsn, address, queue, str(events)),
        variables=aws_environment(address) if loop.broker == SQS else None,
    )
    return _Result(*map(float, (await last_line_of(command, loop)).split()))


async def paused(session: Session) -> None:
    """Pause a consumer of each broker behind a backlog, and behind a longer one."""
    backlog, seconds = max(200, session.options.events // 200), session.options.seconds
    head = "broker", "backlog", "MiB at first", f"after {seconds} s", "% of a core"
    table = Table(title="A paused consumer", head=head, notes=[_PAUSED_METHOD])

    async def measure(broker: str, address: str, fill: Callable[[int], str]) -> None:
        ends = []
        for events in backlog, backlog * _PAUSED_GROWTH:
            queue = await asyncio.to_thread(fill, events)
            command = python(
                *("-m", "bench.paused_consumer", broker, postgres.dsn()),
                *(address, queue, str(seconds)),
                variables=aws_environment(address) if broker == SQS else None,
            )
            first, last, share = json.loads(await last_line_of(command, broker))
            sizes = mebibytes(first), mebibytes(last)
            table.add(broker, f"{events:,}", *sizes, number(100 * share))
            ends.append(last)
        name = f"{broker}: paused memory, {_PAUSED_GROWTH} times the backlog"
        session.report.target(name, ends[1] / ends[0], most=1.1)

    with closing(LocalPostgres("18")) as postgres, session.report.table(table):
        await asyncio.to_thread(postgres.start)
        async with await psycopg.AsyncConnection.connect(postgres.dsn()) as connection:
            await connection.execute(Inbox.create_table())
        kafka = session.broker.address
        await measure(KAFKA, kafka, partial(fill_new_topic, kafka))
        for broker, (new_server, fill) in _QUEUES.items():
            with closing(new_server()) as server:
                await asyncio.to_thread(server.start)
                await measure(broker, server.url, partial(fill, server))
