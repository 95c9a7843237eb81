"""What ``Inbox.run(concurrency=16)`` gains with slow handlers, and what it costs.

The handlers' waits dominate, so each figure is measured once. ``--seconds`` scales all
sizes.
"""

import asyncio
import json
import time
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from math import ceil
from typing import Final
lazy from collections.abc import Callable, Iterator

import psycopg

from bench import consumer_backlogs as backlogs
from bench.consumer_loops import KAFKA, RABBITMQ, REDIS, SQS
from bench.process import Child, fresh_folder, python
from bench.slow_consumers import BARE_SQS, FASTSTREAM, INVOICES, Result, Work
from bench.table import Table, mebibytes, number
from cdc.local import LocalPostgres, LocalRabbitmq, LocalRedis, LocalSqs
from cdc.local.aws import aws_environment
from walferry import Inbox
lazy from bench.report import Report
lazy from bench.session import Session

_WORKERS: Final = 16
_SLOW_MS: Final = 200
_QUICK_MS: Final = 20
_FAILS_EVERY: Final = 20
_TRICKLE_PER_S: Final = 5
_GROWTH: Final = 10
_NOTE_BYTES: Final = 1000
_DEADLINE_S: Final = 300
_QUEUES: Final = {
    RABBITMQ: (LocalRabbitmq, backlogs.fill_rabbitmq, backlogs.rabbitmq_sender),
    REDIS: (LocalRedis, backlogs.fill_redis, backlogs.redis_sender),
    SQS: (LocalSqs, backlogs.fill_sqs, backlogs.sqs_sender),
}
_RATES: Final = (
    "One run each, with threads and psycopg, fsync and synchronous commits. The handler"
    " waits inside its transaction, and inserts one row. Each event has its own key,"
    " and only applied events count. Ratios are to one worker. FastStream has an"
    " asynchronous handler, keeps no order, does not deduplicate, and cannot read SQS."
)
_TRICKLE: Final = "From the producer's call to the handler's insert, without a wait."
_MEMORY: Final = (
    f"Events of 1 KB, and a handler of {_QUICK_MS} ms that applies a part of them."
    " librdkafka's prefetch is limited to 2 MB. RabbitMQ's is 500 events."
)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Broker:
    """A running broker.

    Attributes:
        fill: returns a new queue with that many events.
        sender: provides a function that sends one event to a queue.

    """

    name: str
    address: str
    fill: Callable[..., str]
    sender: Callable[[], AbstractContextManager[backlogs.Send]]


async def concurrency(session: Session) -> None:
    """Measure one broker after the other."""
    report, kafka = session.report, session.broker.address
    with ExitStack() as stack:
        postgres = LocalPostgres("18", settings={"fsync": "on"})
        await asyncio.to_thread(stack.enter_context(closing(postgres)).start)
        trials = _Trials(report, postgres.dsn(), session.options.seconds / 60, stack)
        await trials.measure(
            _Broker(
                name=KAFKA,
                address=kafka,
                fill=partial(backlogs.fill_new_topic, kafka),
                sender=partial(backlogs.kafka_sender, kafka),
            )
        )
        for name, (new_server, fill, sender) in _QUEUES.items():
            with closing(new_server()) as server:
                await asyncio.to_thread(server.start)
                await trials.measure(
                    _Broker(
                        name=name,
                        address=server.url,
                        fill=partial(fill, server),
                        sender=partial(sender, server),
                    )
                )


class _Trials:
    """Fills the three tables, and compares their figures with the targets."""

    def __init__(
        self, report: Report, dsn: str, scale: float, stack: ExitStack
    ) -> None:
        def table(title: str, note: str, *head: str) -> Table:
            new = Table(title=title, head=head, notes=[note])
            return stack.enter_context(report.table(new))

        self._report, self._dsn, self._scale = report, dsn, scale
        self._rates = table(
            "Slow handlers", _RATES, "consumer", "events/s", "ratio", "CPU, ms/event"
        )
        self._trickles = table(
            *(f"{_TRICKLE_PER_S} events per second", _TRICKLE),
            *("consumer", "median delay, ms", "idle CPU, ms/s"),
        )
        self._peaks = table(
            f"Memory with {_WORKERS} workers", _MEMORY, "broker", "backlog", "peak MiB"
        )
        with psycopg.connect(dsn) as connection:
            connection.execute(f"{Inbox.create_table()}; {INVOICES}")

    async def measure(self, broker: _Broker) -> None:
        self._report.say(f"concurrency on {broker.name}")
        await self._slow_handler(broker)
        await self._quick_handler(broker)
        await self._trickle(broker)
        if broker.name in {KAFKA, REDIS}:  # the others take minutes to fill
            await self._memory(broker)

    async def _slow_handler(self, broker: _Broker) -> None:
        one = Work(broker.name, 1, _SLOW_MS, self._scaled(8))
        many = one._replace(workers=_WORKERS, events=_WORKERS * self._scaled(25))
        # This is long enough for the retries to compete.
        failing = many._replace(events=many.events * 3 // 2, fails_every=_FAILS_EVERY)
        single = await self._rate(broker, one)
        rate = await self._rate(broker, many, single)
        least = 10 if broker.name == SQS else 14
        self._report.target(f"{many} / one worker", rate / single, least=least)
        share = await self._rate(broker, failing, single) / rate
        self._report.target(f"{failing} / none fail", share, least=0.67)
        if broker.name != SQS:
            limit = await self._rate(broker, many._replace(method=FASTSTREAM), single)
            self._report.target(f"{many} / {FASTSTREAM}", rate / limit, least=0.8)

    async def _quick_handler(self, broker: _Broker) -> None:
        one = Work(broker.name, 1, _QUICK_MS, self._scaled(70))
        rounds = self._scaled(40 if broker.name == SQS else 90)
        many = one._replace(workers=_WORKERS, events=_WORKERS * rounds)
        single = await self._rate(broker, one)
        rate = await self._rate(broker, many, single)
        limit = BARE_SQS if broker.name == SQS else FASTSTREAM
        await self._rate(broker, many._replace(method=limit), single)
        if broker.name != SQS:
            self._report.target(f"{many} / one worker", rate / single, least=14)

    async def _rate(self, broker: _Broker, work: Work, single: float = 0) -> float:
        result = await self._work_off(broker, work, work.events)
        ratio = result.rate / (single or result.rate)
        cpu_ms = 1000 * result.cpu / result.rate
        self._rates.add(str(work), *map(number, (result.rate, ratio, cpu_ms)))
        return result.rate

    async def _trickle(self, broker: _Broker) -> None:
        """Run both consumers at once, and send to their queues in turns."""
        one = Work(broker.name, 1, 0, 2 + self._scaled(35), idle_s=self._scaled(4))
        works = one, one._replace(workers=_WORKERS)
        queues = [await asyncio.to_thread(broker.fill, 1) for _ in works]
        applied = self._count_invoices() + len(works)
        with ExitStack() as stack:
            waits = [
                stack.enter_context(self._consumer(broker, work, queue))
                for work, queue in zip(works, queues, strict=True)
            ]
            async with asyncio.timeout(_DEADLINE_S):
                while self._count_invoices() < applied:  # noqa: ASYNC110 - other processes
                    await asyncio.sleep(0.2)
            await asyncio.to_thread(_send_in_turns, broker, queues, one.events)
            single, many = results = [await asyncio.to_thread(wait) for wait in waits]
        for work, result in zip(works, results, strict=True):
            figures = result.median_delay_s * 1000, result.idle_cpu * 1000
            self._trickles.add(str(work), *map(number, figures))
        name, target = f"{broker.name}, {_WORKERS} workers", self._report.target
        added_ms = (many.median_delay_s - single.median_delay_s) * 1000
        target(f"{name}: added median delay, ms", added_ms, most=5)
        growth = many.idle_cpu / single.idle_cpu
        target(f"{name}: idle CPU / one worker's", growth, most=1.25)

    async def _memory(self, broker: _Broker) -> None:
        work = Work(broker.name, _WORKERS, _QUICK_MS, self._scaled(1000))
        peaks = []
        for backlog in 5 * work.events, 5 * work.events * _GROWTH:
            result = await self._work_off(broker, work, backlog, _NOTE_BYTES)
            peaks.append(result.peak_bytes)
            self._peaks.add(broker.name, f"{backlog:,}", mebibytes(result.peak_bytes))
        name = f"{broker.name}, {_GROWTH} times the backlog"
        self._report.target(f"{name}: memory's growth", peaks[1] / peaks[0], most=1.1)
        self._report.target(f"{name}: peak MiB", peaks[1] / 2**20, most=100)

    async def _work_off(self, broker: _Broker, work: Work, *backlog: int) -> Result:
        queue = await asyncio.to_thread(broker.fill, *backlog)
        with self._consumer(broker, work, queue) as wait:
            return await asyncio.to_thread(wait)

    @contextmanager
    def _consumer(
        self, broker: _Broker, work: Work, queue: str
    ) -> Iterator[Callable[[], Result]]:
        """Start a process; provide a function that waits for its result."""

        def wait() -> Result:
            if child.wait(_DEADLINE_S):
                raise RuntimeError(f"{work} failed: {child.last_words()}")
            result = Result(*json.loads((folder / "log").read_text().splitlines()[-1]))
            self._report.keep("concurrency", work._asdict() | result._asdict())
            return result

        command = python(
            *("-m", "bench.slow_consumers", json.dumps(work)),
            *(self._dsn, broker.address, queue),
            variables=aws_environment(broker.address) if broker.name == SQS else None,
        )
        with fresh_folder() as folder:
            child = Child(command, folder)
            try:
                yield wait
            finally:
                child.stop()

    def _count_invoices(self) -> int:
        with psycopg.connect(self._dsn) as connection:
            [(count,)] = connection.execute("SELECT count(*) FROM invoice")
        return int(count)

    def _scaled(self, count: int) -> int:
        return ceil(count * self._scale)


def _send_in_turns(broker: _Broker, queues: list[str], events: int) -> None:
    with broker.sender() as send:
        for order in range(1, events):
            for queue in queues:
                time.sleep(1 / _TRICKLE_PER_S / len(queues))
                send(queue, order)
