"""RabbitMQ: the sink against aio-pika, and the relay against Debezium Server.

All fill a quorum queue and wait for every confirm. Only the second comparison includes
reading Postgres, because Debezium's sink cannot run without its source.
"""

import asyncio
import json
import uuid
from importlib.metadata import version
from typing import Final
lazy from collections.abc import Mapping

from pydantic import SecretStr

from bench.figures import paired_ratio, spread
from bench.process import Child, Command, fresh_folder, python
from bench.rabbitmq_relays import relays
from bench.race import RaceFailed
from bench.table import Table, around
from cdc.local import LocalRabbitmq
from cdc.sinks.rabbitmq.settings import RabbitmqSettings
from cdc.sinks.rabbitmq.sink import RabbitmqSink
from cdc.testing import MemoryPositions
lazy from bench.session import Session

HEAD: Final = ("sender", "events/s", "CPU an event, us")
_DEADLINE_S: Final = 600.0
_SHARE: Final = 10
"""Divides the event count, because a client that sends singly is that much slower."""


async def rabbitmq(session: Session) -> None:
    """Race the senders, then the relays, for the requested number of runs."""
    count = max(session.options.events // _SHARE, 1000)
    senders = {
        "walferry": python("-m", "bench.rabbitmq_handler"),
        "aio-pika": python("-m", "bench.aio_pika_handler"),
    }
    session.report.version("aio-pika", version("aio-pika"))
    broker = await asyncio.to_thread(LocalRabbitmq().__enter__)
    try:
        await _senders(session, broker, senders, count)
        name = _name()
        await relays(
            session,
            broker,
            sink_to(broker, name),
            name,
            max(session.options.events // 2, count),
        )
    finally:
        await asyncio.to_thread(broker.close)


async def _senders(
    session: Session, broker: LocalRabbitmq, senders: Mapping[str, Command], count: int
) -> None:
    title = f"{count:,} events into a quorum queue of RabbitMQ"
    with session.report.table(Table(title=title, head=HEAD)) as table:
        found: dict[str, list[dict[str, float]]] = {name: [] for name in senders}
        for _ in range(session.options.runs):
            for name, command in senders.items():
                found[name].append(await _lap(broker, command, count))
        _add(table, found, count)
    session.report.keep("rabbitmq", {"events": count, "runs": found})


def _name() -> str:
    return f"bench_{uuid.uuid4().hex[:12]}"


def sink_to(broker: LocalRabbitmq, name: str) -> RabbitmqSink:
    settings = RabbitmqSettings(url=SecretStr(broker.url), exchange=name)
    return RabbitmqSink(settings, name, MemoryPositions())


def _add(table: Table, found: Mapping[str, list[dict[str, float]]], count: int) -> None:
    rates = {name: [count / one["seconds"] for one in found[name]] for name in found}
    for name, runs in found.items():
        costs = [one["cpu_s"] / count * 1e6 for one in runs]
        table.add(name, around(spread(rates[name])), around(spread(costs)))
    ratio = paired_ratio(rates["walferry"], rates["aio-pika"])
    table.notes.append(
        f"walferry has x of aio-pika's rate, lap by lap: {around(ratio)}."
    )


async def _lap(broker: LocalRabbitmq, command: Command, count: int) -> dict[str, float]:
    """Send all events to a new queue from a separate process."""
    name = _name()
    sink = sink_to(broker, name)
    await sink.make()
    await sink.make_queue(name)
    with fresh_folder() as folder:
        argv = [*command.argv, broker.url, name, str(count)]
        child = Child(Command(argv=argv, variables=command.variables), folder)
        try:
            if await asyncio.to_thread(child.wait, _DEADLINE_S):
                raise RaceFailed(child.last_words())
            lines = await asyncio.to_thread((folder / "log").read_text, "utf-8")
            found: dict[str, float] = json.loads(lines.splitlines()[-1])
        finally:
            await asyncio.to_thread(child.stop)
    await asyncio.to_thread(broker.control, "delete_queue", name)
    return found
