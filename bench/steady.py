"""A steady load, with the writer, contestant and consumer in separate processes."""

import asyncio
import time
from array import array
from dataclasses import dataclass, replace
from typing import Final, Protocol
lazy from collections.abc import Iterable, Sequence
lazy from contextlib import AbstractAsyncContextManager
lazy from pathlib import Path

from bench.dual_write import DualWrite
from bench.events import Events
from bench.figures import Percentiles, percentiles
from bench.laps import fresh_lane
from bench.process import Child, Command, fresh_folder, python
from bench.race import Ends, RaceFailed, first_reader
from bench.usage import grown, usage_of
lazy from bench.contestant import Contestant, Lane
lazy from bench.source import Source

_PATIENCE_S: Final = 60.0
_POLL_S: Final = 0.02
_START_DEADLINE_S: Final = 120.0


class Destination(Protocol):
    """The broker of a steady load."""

    @property
    def address(self) -> str:
        """The address that contestants connect to."""
        ...

    def timed_topic(self, name: str) -> AbstractAsyncContextManager[Ends]:
        """Provide a topic whose records have the time of their append."""
        ...

    def reader(self, topic: str) -> tuple[str, ...]:
        """Return a module like :mod:`bench.reader`, and its arguments before OUTPUT."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Load:
    """A constant rate of events.

    Attributes:
        per_second: events per second.
        rows: rows per transaction.
        seconds: the measured duration, after the warm-up.
        warm_up_s: the duration of the warm-up, at the same rate.
        burst: events that are relayed before that, to warm up a JVM. Of several loads,
            only the first has a burst.
        plugin: the slot's plugin, or ``polling``.

    """

    per_second: int
    rows: int
    seconds: float
    warm_up_s: float = 2.0
    burst: int = 0
    plugin: str = "pgoutput"

    @property
    def commits_per_second(self) -> float:
        return self.per_second / self.rows

    @property
    def warm_up(self) -> int:
        """The number of initial events that are not measured."""
        return max(round(self.warm_up_s * self.commits_per_second), 1) * self.rows

    @property
    def commits(self) -> int:
        """The number of transactions, including the warm-up."""
        counted = max(1, round(self.seconds * self.commits_per_second))
        return self.warm_up // self.rows + counted


@dataclass(frozen=True, slots=True, kw_only=True)
class Times:
    """A contestant's latencies under one load.

    Attributes:
        contestant: its name.
        per_second: the rate that the writer achieved.
        cpu_us: the contestant's CPU time per event.
        appended: from the return of COMMIT to the append to the broker's log.
        consumed: from the return of COMMIT to the consumer's receipt.

    """

    contestant: str
    per_second: float
    cpu_us: float
    appended: Percentiles
    consumed: Percentiles

    @property
    def cpu_percent(self) -> float:
        """The contestant's share of a core."""
        return self.cpu_us * self.per_second / 1e4


async def steady(
    contestant: Contestant | DualWrite,
    source: Source,
    broker: Destination,
    *loads: Load,
) -> list[Times]:
    """Start one contestant on its own slot, and measure it under each load in turn.

    Raises:
        RaceFailed: it exited, or events did not arrive.

    """
    first = loads[0]
    with fresh_lane(source, broker.address, first.plugin) as lane:
        async with (
            broker.timed_topic(f"{lane.prefix}.order0") as ends,
            source.slot(lane.slot, lane.plugin),
        ):
            if isinstance(contestant, DualWrite):
                return await _under(loads, contestant.name, lane, broker, None)
            relay = Child(contestant.command(lane), lane.folder)
            try:
                async with asyncio.timeout(_START_DEADLINE_S):
                    await first_reader(relay, source, lane)
                    if first.burst:
                        await source.append(Events.about(first.burst, first.rows))
                        count = first.burst + contestant.markers * ends.partitions
                        while await ends.total() < count:  # noqa: ASYNC110 - it polls
                            await asyncio.sleep(_POLL_S)
                return await _under(loads, contestant.name, lane, broker, relay.pid)
            except (TimeoutError, EOFError) as exc:
                raise RaceFailed(
                    f"{contestant.name}: {exc}; its log: {relay.last_words()}"
                ) from exc
            finally:
                await asyncio.to_thread(relay.stop)


async def _under(
    loads: Sequence[Load], name: str, lane: Lane, broker: Destination, pid: int | None
) -> list[Times]:
    found = []
    for load in loads:
        with fresh_folder() as folder:
            cpu_s = await _carry(replace(lane, folder=folder), broker, load, pid)
            found.append(times_of(name, folder, load, cpu_s))
    return found


async def _carry(lane: Lane, broker: Destination, load: Load, pid: int | None) -> float:
    """Write and consume the load; return the relay's CPU time after the warm-up.

    Without a relay, the writer publishes.
    """
    patience = load.commits / load.commits_per_second * 2 + _PATIENCE_S
    reading = broker.reader(f"{lane.prefix}.order0")
    arguments = "consumed", load.commits * load.rows, patience
    reader = Child(_module(*reading, *arguments), lane.folder, "reader.log")
    try:
        await _exists(lane.folder / "consumed.ready")
        writer = Child(
            _writer(lane, load, publishes=pid is None), lane.folder, "writer.log"
        )
        try:
            await _exists(lane.folder / "committed.warm")
            before = usage_of(pid) if pid else None
            await _ended(writer, patience, "the writer")
            cpu_s = grown(before, usage_of(pid) if pid else None)
        finally:
            await asyncio.to_thread(writer.stop)
        await _ended(reader, patience, "the consumer")
    finally:
        await asyncio.to_thread(reader.stop)
    return cpu_s


async def _exists(path: Path) -> None:
    async with asyncio.timeout(_START_DEADLINE_S):
        while not path.exists():  # noqa: ASYNC110, ASYNC240 - another process creates it
            await asyncio.sleep(_POLL_S)


async def _ended(child: Child, patience: float, name: str) -> None:
    deadline = time.monotonic() + patience
    while child.is_running:
        if time.monotonic() > deadline:
            raise TimeoutError(f"{name} does not end")
        await asyncio.sleep(_POLL_S)
    if child.exit_code:
        raise EOFError(f"{name} failed: {child.last_words()}")


def _writer(lane: Lane, load: Load, *, publishes: bool) -> Command:
    arguments = [lane.dsn, "committed", load.commits, load.commits_per_second]
    kafka = [lane.bootstrap_servers, f"{lane.prefix}.order0"] if publishes else []
    return _module("bench.writer", *arguments, load.rows, load.warm_up, *kafka)


def _module(name: str, *arguments: object) -> Command:
    return python("-m", name, *map(str, arguments))


def times_of(contestant: str, folder: Path, load: Load, cpu_s: float) -> Times:
    """Compute the latencies from the writer's and the reader's output files.

    Args:
        contestant: its name.
        folder: contains ``committed`` and ``consumed``.
        load: the load that was applied.
        cpu_s: the contestant's CPU time after the warm-up.

    """
    committed = _notes(folder / "committed")
    consumed = _notes(folder / "consumed")
    returned = {last: clocks for last, *clocks in _triples(committed)}
    to_log, to_hands = [], []
    for number, arrived_ns, appended_ms in _triples(consumed):
        if number <= load.warm_up:
            continue
        last = -(-number // load.rows) * load.rows
        monotonic_ns, wall_ns = returned[last]
        # Clamp at zero, since an event may arrive before COMMIT returns. The broker's
        # timestamps are whole milliseconds, so assume the middle of one.
        to_hands.append(max(0, arrived_ns - monotonic_ns) / 1e9)
        to_log.append(max(0, appended_ms * 1_000_000 + 500_000 - wall_ns) / 1e9)
    span = (committed[-2] - committed[1]) / 1e9
    return Times(
        contestant=contestant,
        per_second=(load.commits - 1) * load.rows / span if span else 0.0,
        cpu_us=cpu_s / (load.commits * load.rows - load.warm_up) * 1e6,
        appended=percentiles(to_log),
        consumed=percentiles(to_hands),
    )


def _triples(notes: array[int]) -> Iterable[tuple[int, int, int]]:
    return zip(notes[::3], notes[1::3], notes[2::3], strict=True)


def _notes(path: Path) -> array[int]:
    notes = array("q")
    notes.frombytes(path.read_bytes())
    return notes
