"""Times one contestant on one slot and load, from the first byte to the last event.

The clock starts when the slot has a reader, or a poller has connected. It stops when
the topics have every event, or the reader has written them all and exited.
:func:`warmed` then removes the part in which a JVM is still compiling.
"""

import asyncio
import time
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import Final, Protocol
lazy from pathlib import Path

from bench.contestant import POLLING, Contestant, Lane
from bench.process import Child
from bench.usage import Usage, grown, usage_of
lazy from bench.source import Source

_POLL_S: Final = 0.02
_POLLS_SHARE: Final = 0.05
"""The maximum share of a core that is spent on polling for progress."""
_START_DEADLINE_S: Final = 120.0
_SLOWEST_PER_S: Final = 250
_STALL_S: Final = 120.0
"""Generous, since a large transaction is fully decoded before its first row is sent."""
_REST_S: Final = 2.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Point:
    """A sample of progress and memory use, by seconds since the start."""

    seconds: float
    events: float
    rss_bytes: int
    cpu_s: float = 0.0
    walsender_cpu_s: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """The result of one race.

    Attributes:
        contestant: its name.
        events: the number of events.
        repeated: the number of surplus records in the topics at the end.
        seconds: from the slot's first reader to the last event.
        cpu_s: the contestant's CPU time in that period.
        walsender_cpu_s: the CPU time of its walsender.
        rss_peak_bytes: its peak resident memory since it started.
        rss_rest_bytes: its resident memory two seconds after the last event; 0 if it
            exited.
        points: the samples taken during the race.

    """

    contestant: str
    events: int
    repeated: int
    seconds: float
    cpu_s: float
    walsender_cpu_s: float
    rss_peak_bytes: int
    rss_rest_bytes: int
    points: tuple[Point, ...]

    @property
    def rate(self) -> float:
        """Events per second."""
        return self.events / self.seconds

    @property
    def cpu_us(self) -> float:
        """Microseconds of CPU time per event."""
        return self.cpu_s / self.events * 1e6

    @property
    def drift(self) -> float:
        """The rate of the last quarter over that of the third; near 1 once warm."""
        half, later, end = (_at(self.points, share).seconds for share in (0.5, 0.75, 1))
        return (later - half) / (end - later)


def warmed(run: Run, share: float) -> Run:
    """Return a run without the time and the CPU of its first events."""
    if not share:
        return run
    begin, end = _at(run.points, share), _at(run.points, 1)
    return replace(
        run,
        events=round(end.events - begin.events),
        seconds=end.seconds - begin.seconds,
        cpu_s=end.cpu_s - begin.cpu_s,
        walsender_cpu_s=end.walsender_cpu_s - begin.walsender_cpu_s,
    )


def beginning(run: Run, share: float) -> Run:
    """Return a run up to the moment at which this share of its events had arrived."""
    end = _at(run.points, share)
    return replace(
        run,
        events=round(end.events),
        seconds=end.seconds,
        cpu_s=end.cpu_s,
        walsender_cpu_s=end.walsender_cpu_s,
    )


def _at(points: tuple[Point, ...], share: float) -> Point:
    """Interpolate the moment at which this share of the events had arrived."""
    events = points[-1].events * share
    way = pairwise((Point(seconds=0, events=0, rss_bytes=0), *points))
    before, after = next(pair for pair in way if pair[1].events >= events)
    weight = (events - before.events) / (after.events - before.events)
    between = {
        name: getattr(before, name)
        + (getattr(after, name) - getattr(before, name)) * weight
        for name in ("seconds", "cpu_s", "walsender_cpu_s")
    }
    return replace(after, events=events, **between)


class Ends(Protocol):
    """Counts the records in a race's topics."""

    partitions: int

    async def total(self) -> int:
        """Return how many records there are."""
        ...

    async def headers(self) -> str:
        """Return the names and values of one record's headers."""
        ...


class RaceFailed(RuntimeError):
    """A contestant did not finish; the message includes the end of its log."""


@dataclass(slots=True)
class _Track:
    """Readings of a running race."""

    pid: int
    walsender: int
    began: float = field(default_factory=time.perf_counter)
    points: list[Point] = field(default_factory=list)
    moved_at: float = 0.0
    before: Usage | None = None
    latest: Usage | None = None
    walsender_before: Usage | None = None
    walsender_latest: Usage | None = None

    def __post_init__(self) -> None:
        self.before = self.latest = usage_of(self.pid)
        self.walsender_before = self.walsender_latest = usage_of(self.walsender)

    def note(self, events: float) -> None:
        """Take a sample; reuse the last reading if the process has exited.

        Raises:
            TimeoutError: the race has stalled.

        """
        seconds = time.perf_counter() - self.began
        self.latest = usage_of(self.pid) or self.latest
        self.walsender_latest = usage_of(self.walsender) or self.walsender_latest
        rss = self.latest.rss_bytes if self.latest else 0
        if not self.points or events > self.points[-1].events:
            self.moved_at = seconds
        self.points.append(
            Point(
                seconds=seconds,
                events=events,
                rss_bytes=rss,
                cpu_s=grown(self.before, self.latest),
                walsender_cpu_s=grown(self.walsender_before, self.walsender_latest),
            )
        )
        if seconds - self.moved_at > _STALL_S:
            raise TimeoutError

    def run(self, contestant: str, events: int, done: int, *, rest_bytes: int) -> Run:
        """Summarize the readings; ``done`` records arrived for these events."""
        return Run(
            contestant=contestant,
            events=events,
            repeated=done - events,
            seconds=self.points[-1].seconds,
            cpu_s=grown(self.before, self.latest),
            walsender_cpu_s=grown(self.walsender_before, self.walsender_latest),
            rss_peak_bytes=self.latest.rss_peak_bytes if self.latest else 0,
            rss_rest_bytes=rest_bytes,
            points=tuple(self.points),
        )


async def race(
    contestant: Contestant, source: Source, lane: Lane, ends: Ends, events: int
) -> Run:
    """Run one contestant on a lane, and return the result.

    Raises:
        RaceFailed: it exited early, or missed its deadline.

    """
    program = Child(contestant.command(lane), lane.folder)
    try:
        async with asyncio.timeout(_START_DEADLINE_S):
            walsender = await first_reader(program, source, lane)
        track = _Track(program.pid, walsender)
        async with asyncio.timeout(60 + events / _SLOWEST_PER_S):
            if contestant.writes_to_kafka:
                markers = contestant.markers * ends.partitions
                done = await _until_published(program, ends, track, events, markers)
            else:
                done = await _until_exit(program, lane.output, track, events)
        rest = await _at_rest(program)
    except TimeoutError as exc:
        raise _failure(contestant, "took too long", program) from exc
    except EOFError as exc:
        raise _failure(contestant, "ended early", program) from exc
    finally:
        await asyncio.to_thread(program.stop)
    return track.run(contestant.name, events, done, rest_bytes=rest)


async def whole_command(
    contestant: Contestant, lane: Lane, ends: Ends, events: int, *, exits: bool
) -> Run:
    """Time a program from its launch until it exits, or has added all events.

    Raises:
        RaceFailed: it failed, or took longer than its deadline.

    """
    before = await ends.total() + contestant.markers * ends.partitions
    program = Child(contestant.command(lane), lane.folder)
    track = _Track(program.pid, walsender=0)
    try:
        async with asyncio.timeout(_START_DEADLINE_S + events / _SLOWEST_PER_S):
            done = await _until_published(program, ends, track, events, before)
            while exits and program.is_running:
                track.note(done)
                await asyncio.sleep(_POLL_S)
            done = await ends.total() - before
    except TimeoutError as exc:
        raise _failure(contestant, "took too long", program) from exc
    except EOFError as exc:
        raise _failure(contestant, "ended early", program) from exc
    finally:
        code = await asyncio.to_thread(program.stop)
    if exits and code:
        raise _failure(contestant, f"exited with {code}", program)
    return track.run(contestant.name, events, done, rest_bytes=0)


async def first_reader(program: Child, source: Source, lane: Lane) -> int:
    """Return the server process that decodes for a program, once there is one.

    Raises:
        EOFError: the program has ended.

    """
    find = source.session_of if lane.plugin == POLLING else source.reader_of
    while True:
        if (pid := await find(lane.slot)) is not None:
            return pid
        if not program.is_running:
            raise EOFError
        await asyncio.sleep(_POLL_S / 4)


async def _until_published(
    program: Child, ends: Ends, track: _Track, events: int, markers: int
) -> int:
    while True:
        used, was_running = time.process_time(), program.is_running
        # Transaction markers occupy offsets but are not records.
        count = max(0, await ends.total() - markers)
        track.note(count)
        if count >= events:
            return count
        if not was_running:
            raise EOFError
        cost = time.process_time() - used
        await asyncio.sleep(max(_POLL_S, cost / _POLLS_SHARE))


async def _until_exit(program: Child, output: Path, track: _Track, events: int) -> int:
    """Wait for the process to exit, estimating progress from its output size."""
    while program.is_running:
        track.note(_size(output))
        await asyncio.sleep(_POLL_S)
    track.note(_size(output))
    if program.exit_code != 0:
        raise EOFError
    written = max(track.points[-1].events, 1)
    track.points = [
        replace(point, events=point.events / written * events) for point in track.points
    ]
    return events


async def _at_rest(program: Child) -> int:
    if not program.is_running:
        return 0
    await asyncio.sleep(_REST_S)
    usage = usage_of(program.pid)
    return usage.rss_bytes if usage else 0


def _failure(contestant: Contestant, what: str, program: Child) -> RaceFailed:
    return RaceFailed(f"{contestant.name} {what}; its log: {program.last_words()}")


def _size(path: Path) -> int:
    return path.stat().st_size if path.exists() else 0
