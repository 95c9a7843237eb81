"""RabbitMQ: complete relays, from events in the WAL to a quorum queue."""

import asyncio
from contextlib import asynccontextmanager, closing
from typing import Final
lazy from collections.abc import AsyncIterator, Sequence

from pamqp import commands
from pamqp.header import ContentHeader

from bench.catch_up import HEAD, METHOD, add_rows
from bench.debezium_server import DEBEZIUM_SERVER, DebeziumServer, into_rabbitmq
from bench.events import Events
from bench.laps import Course, laps, panels
from bench.source import Source
from bench.table import Table
from bench.walferry import cdc
from cdc.errors import RequirementMissing
from cdc.sinks.rabbitmq.address import parse_url
from cdc.sinks.rabbitmq.connection import Connection, connect
lazy from bench.contestant import Lane
lazy from bench.process import Command
lazy from bench.session import Session
lazy from cdc.local import LocalRabbitmq
lazy from cdc.sinks.rabbitmq.sink import RabbitmqSink

_ROWS: Final = 5
"""Rows per transaction."""


async def relays(
    session: Session, broker: LocalRabbitmq, sink: RabbitmqSink, name: str, count: int
) -> None:
    """Race walferry and Debezium Server over the same slot.

    Args:
        session: the benchmark session.
        broker: the destination.
        sink: declares the exchange and the queue.
        name: the name of both.
        count: the number of events.

    """
    try:
        rival = await asyncio.to_thread(DebeziumServer, into_rabbitmq(name))
    except (RequirementMissing, RuntimeError, OSError) as exc:
        session.report.left_out(f"Debezium Server: {exc}")
        return
    session.report.version("Debezium Server", DEBEZIUM_SERVER)
    title = f"{count:,} events from Postgres into a quorum queue of RabbitMQ"
    with (
        closing(rival),
        session.report.table(Table(title=title, head=HEAD)) as table,
    ):
        async with Source("18", session.broker.address) as source:
            session.report.version("Postgres 18", source.release)
            course = Course(
                label=f"{_ROWS} rows",
                source=source,
                broker=Queue(broker.url, sink, name),
                plugin="pgoutput",
                events=Events.about(count, _ROWS),
            )
            contestants = [_Walferry(name), rival]
            results = await laps(
                course, contestants, session.options.runs, session.report
            )
            table.notes.append(METHOD)
            add_rows(table, course.label, results)
            session.report.show(panels("RabbitMQ", results))


class _Walferry:
    """``cdc run``, into RabbitMQ."""

    name = "walferry"
    writes_to_kafka = True  # it runs until it is stopped
    markers = 0

    def __init__(self, exchange: str) -> None:
        self._exchange = exchange

    def command(self, lane: Lane) -> Command:
        settings = {
            "CDC_POSTGRES__DSN": lane.dsn,
            "CDC_NAME": lane.slot,
            "CDC_SLOT__NAME": lane.slot,
            "CDC_SLOT__PLUGIN": lane.plugin,
            "CDC_SINK": "rabbitmq",
            "CDC_RABBITMQ__URL": lane.bootstrap_servers,
            "CDC_RABBITMQ__EXCHANGE": self._exchange,
        }
        return cdc(["run"], settings)


class Queue:
    """A queue that is recreated for each race."""

    def __init__(self, url: str, sink: RabbitmqSink, name: str) -> None:
        self.address = url
        self._sink = sink
        self._name = name

    @asynccontextmanager
    async def topics(
        self, names: Sequence[str], *, partitions: int
    ) -> AsyncIterator[_Length]:
        """Provide the empty queue, which receives every event, for the block."""
        del names, partitions
        connection = await connect(parse_url(self.address))
        try:
            channel = await connection.open_channel()
            await self._sink.make()
            await self._sink.make_queue(self._name)
            yield _Length(connection, channel, self._name)
            await connection.ask(channel, commands.Queue.Delete(queue=self._name))
        finally:
            await connection.close()


class _Length:
    """Counts the messages in a queue without consumers."""

    partitions = 1

    def __init__(self, connection: Connection, channel: int, name: str) -> None:
        self._connection = connection
        self._channel = channel
        self._declare = commands.Queue.Declare(queue=name, passive=True)

    async def total(self) -> int:
        answer = await self._connection.ask(self._channel, self._declare)
        return int(answer.message_count)

    async def headers(self) -> str:
        """Return the names and values of one message's headers."""
        frames: asyncio.Queue[object] = asyncio.Queue()
        self._connection.on_frame = frames.put_nowait
        # A queue with a single active consumer refuses basic.get.
        for command in (
            commands.Basic.Qos(prefetch_count=1),
            commands.Basic.Consume(queue=self._declare.queue),
        ):
            await self._connection.ask(self._channel, command)
        async with asyncio.timeout(30):
            while not isinstance(header := await frames.get(), ContentHeader):
                pass
        return repr(header.properties.headers)
