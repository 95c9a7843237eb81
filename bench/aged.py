"""An aged system: a start, a takeover and ``cdc status``, beside those on a new one.

Two things grow while a relay runs: its position topic, if that has Kafka's default
segments, and an event topic that other producers share. Each is filled with a gigabyte,
and its relay is measured in turn with one whose topics are empty.
"""

import asyncio
import os
import time
from collections import defaultdict
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Final
lazy from collections.abc import AsyncIterator, Mapping
lazy from pathlib import Path

import psutil
from aiokafka import AIOKafkaProducer

from bench.figures import paired_ratio, spread
from bench.process import Child, fresh_folder
from bench.source import Source
from bench.table import NOTHING, Table, around, number
from bench.walferry import cdc
from cdc.sinks.kafka.session import HIGH_WATERMARKS_S
lazy from bench.session import Session

_BYTES_PER_EVENT: Final = 2000
"""The default of 500,000 events stands for a gigabyte. A position is about as large."""

_DEADLINE_S: Final = 600.0
_POLL_S: Final = 0.02
_STANDBY_S: Final = 5.0
_SETTLE_S: Final = 2 * HIGH_WATERMARKS_S + 2
_MOST_TIMES: Final = 2.0
_EVENT: Final = """
INSERT INTO outbox (aggregatetype, aggregateid, type) VALUES ('order', '1', 'Placed')"""
NEW, POSITIONS, SHARED = "new", "positions", "others"
_LABELS: Final = {
    NEW: "nothing",
    POSITIONS: "old positions",
    SHARED: "other producers' records",
}
_STEPS: Final = ("start", "takeover", "cdc status")
FIRST_HEAD: Final = ("topics filled with", "seconds", "MB read")
HEAD: Final = ("topics filled with", "what", "seconds", "times the new system's")


class _Relay:
    """A relay with its own slot, position topic and event topic."""

    def __init__(self, name: str, source: Source, servers: str, folder: Path) -> None:
        self.name = f"aged_{name}"
        self.state_topic = f"{self.name}.positions"
        self._source = source
        self._folder = folder
        self._processes = 0
        self._settings = {
            "CDC_POSTGRES__DSN": source.dsn,
            "CDC_NAME": self.name,
            "CDC_SLOT__NAME": self.name,
            "CDC_KAFKA__BOOTSTRAP_SERVERS": servers,
            "CDC_KAFKA__STATE_TOPIC": self.state_topic,
            "CDC_OUTBOX__TOPIC": self.name,
            "CDC_ALARMS__NO_WAL_LIMIT": "off",
        }

    @asynccontextmanager
    async def process(self, command: str = "run") -> AsyncIterator[Child]:
        """Run a command during the block."""
        self._processes += 1
        log = f"{self.name}.{self._processes}"
        child = Child(cdc([command], self._settings), self._folder, log)
        try:
            yield child
        finally:
            await asyncio.to_thread(child.stop)

    async def lap(self) -> tuple[float, float, float]:
        """Return the seconds of each of ``_STEPS``."""
        began_at = time.monotonic()
        async with self.process() as leader:
            reader = await self.streams(leader)
            start_s = time.monotonic() - began_at
            async with self.process() as standby:
                await asyncio.sleep(max(_STANDBY_S, 2 * start_s))
                began_at = time.monotonic()
                stopping = asyncio.create_task(asyncio.to_thread(leader.stop))
                await self.streams(standby, after=reader)
                takeover_s = time.monotonic() - began_at
                await stopping
                await asyncio.sleep(1)  # for the new leader's heartbeat
                began_at = time.monotonic()
                async with self.process("status") as status:
                    if await asyncio.to_thread(status.wait, _DEADLINE_S):
                        raise RuntimeError(f"cdc status failed: {status.last_words()}")
                return start_s, takeover_s, time.monotonic() - began_at

    async def streams(self, child: Child, after: int | None = None) -> int:
        """Wait until a backend other than ``after`` reads the slot; return its pid.

        The relay has then read its position, fenced its topics and read them back.
        """
        async with asyncio.timeout(_DEADLINE_S):
            while (pid := await self._source.reader_of(self.name)) in (None, after):
                if not child.is_running:
                    raise RuntimeError(f"the relay has ended: {child.last_words()}")
                await asyncio.sleep(_POLL_S)
        assert pid is not None
        return pid


async def aged(session: Session) -> None:
    """Age two relays' topics, and measure them in turn with a new relay."""
    broker, seconds = session.broker, defaultdict(list)
    async with AsyncExitStack() as stack:
        source = await stack.enter_async_context(Source("18", broker.address))
        folder = stack.enter_context(fresh_folder())
        relays = {
            name: _Relay(name, source, broker.address, folder) for name in _LABELS
        }
        for relay in relays.values():
            compacted = {"cleanup.policy": "compact"}
            await stack.enter_async_context(source.slot(relay.name, "pgoutput"))
            for topic, configs in ((relay.name, {}), (relay.state_topic, compacted)):
                await stack.enter_async_context(
                    broker.topics([topic], partitions=1, configs=configs)
                )
        await source.execute(_EVENT)
        await _age(session, relays)
        for run in range(session.options.runs):
            session.report.say(f"aged start, run {run + 1}")
            for name, relay in relays.items():
                for step, took_s in zip(_STEPS, await relay.lap(), strict=True):
                    seconds[name, step].append(took_s)
    _report(session, seconds)


async def _age(session: Session, relays: Mapping[str, _Relay]) -> None:
    """Fill the topics, and report each relay's first start after that.

    That start is shown on its own, because it moves the offsets past the other
    producers' records and indexes the positions. A median would hide its cost.
    """
    for name, relay in relays.items():
        async with relay.process() as leader:
            await relay.streams(leader)
            await asyncio.sleep(_STANDBY_S)  # it publishes its only event
            if name == SHARED:
                await _fill(session, relay.name, None)
                await asyncio.sleep(_SETTLE_S)
    # An earlier term's records, without the indexes that a running relay adds.
    relay = relays[POSITIONS]
    await _fill(session, relay.state_topic, b"%s#%010d" % (relay.name.encode(), 0))
    title = f"First start after {_size(session)} were written"
    with session.report.table(Table(title=title, head=FIRST_HEAD)) as table:
        for name, relay in relays.items():
            began_at = time.monotonic()
            async with relay.process() as leader:
                await relay.streams(leader)
                took_s = time.monotonic() - began_at
                await asyncio.sleep(_STANDBY_S)  # a long read-back would continue
                read_bytes = psutil.Process(leader.pid).io_counters().read_chars
            label = _LABELS[name] + (", without an index" if name == POSITIONS else "")
            table.add(label, number(took_s), number(read_bytes / 1e6))


def _size(session: Session) -> str:
    return f"{session.options.events * _BYTES_PER_EVENT / 1e6:,.0f} MB"


def _report(session: Session, seconds: Mapping[tuple[str, str], list[float]]) -> None:
    title, report = f"Aged start: {_size(session)} in a topic", session.report
    with report.table(Table(title=title, head=HEAD)) as table:
        for (name, step), taken in seconds.items():
            times = None if name == NEW else paired_ratio(taken, seconds[NEW, step])
            shown = number(times.median) if times else NOTHING
            table.add(_LABELS[name], step, around(spread(taken)), shown)
            if times:
                what = f"{step} with {_LABELS[name]}, times a new system's"
                report.target(what, times.median, most=_MOST_TIMES)


async def _fill(session: Session, topic: str, key: bytes | None) -> None:
    """Append records to a topic's only partition."""
    session.report.say(f"filling {topic}")
    servers, records = session.broker.direct_address, session.options.events
    value = os.urandom(_BYTES_PER_EVENT)
    async with AIOKafkaProducer(
        bootstrap_servers=servers, max_batch_size=1 << 19
    ) as producer:
        while records:
            batch = producer.create_batch()
            while records and batch.append(key=key, value=value, timestamp=None):
                records -= 1
            async with asyncio.timeout(_DEADLINE_S):
                await (await producer.send_batch(batch, topic, partition=0))
