"""Decides which received messages are tried next. Does no I/O.

Messages with the same key form a queue, and only its head can start. Among the heads,
the oldest goes first. A head that has met a transient error keeps its place among the
``concurrency`` until it is finished, so an outage tries no further messages.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from heapq import heappop, heappush
from itertools import count, islice
from math import inf
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from walferry.inbox.message import Arrival, Message

MAX_WAITING: Final = 500


@dataclass(slots=True, kw_only=True)
class Stall:
    """The transient errors of one message.

    Attributes:
        error: the last of them.
        since: the time of the first.
        until: the time of the next try.
        waits_s: yields the waits before further tries.

    """

    error: str
    since: float
    until: float
    waits_s: Iterator[float]


@dataclass(slots=True, eq=False)
class Job:
    """A message that is not finished. ``number`` is its place in the broker's order."""

    number: int
    message: Message  # as the receiver knows it
    arrival: Arrival
    key: object
    source: str
    stall: Stall | None = None


class Scheduler:
    """Call :meth:`end` for each list that :meth:`start` has returned.

    With a concurrency of 1, all messages count as one key, and keep the broker's order.
    """

    def __init__(self, concurrency: int) -> None:
        self._concurrency = concurrency
        self._numbers = count()
        self._queues: dict[object, deque[Job]] = {}  # also for each running key
        self._running: set[object] = set()
        self._ready: list[tuple[int, object]] = []  # a heap
        self._stalled: dict[object, float] = {}
        self._paused: set[str] = set()
        self._held: list[Job] = []
        self.waiting = 0

    @property
    def wanted_keys(self) -> int:
        """Enough to replace each running job but one, without asking the broker."""
        return 2 * self._concurrency - 1

    def wants_more(self) -> bool:
        has_room = len(self._queues) < self.wanted_keys and self.waiting < MAX_WAITING
        return has_room and not self.is_stalled()

    def is_stalled(self) -> bool:
        """Return whether every place is taken by a job that waits for its next try."""
        return len(self._stalled) >= self._concurrency

    def add(self, message: Message, arrival: Arrival, key: object, source: str) -> None:
        """Queue a message. Without a key, it waits for no other."""
        number = next(self._numbers)
        if self._concurrency == 1:
            key = ""
        elif key is None:
            key = number
        self._place(Job(number, message, arrival, key, source))

    def next_start(self) -> float:
        """Return when a job can start, unless one is added or ends before."""
        if self._ready and len(self._running) + len(self._stalled) < self._concurrency:
            return -inf
        return min(self._stalled.values(), default=inf)

    def start(self, now: float, limit: int) -> list[Job]:
        """Return up to ``limit`` jobs of one key, for one transaction; or none."""
        if self.next_start() > now:
            return []
        due = [key for key, until in self._stalled.items() if until <= now]
        if due:
            key, limit = due[0], 1
            del self._stalled[key]
        else:
            _, key = heappop(self._ready)
        self._running.add(key)
        queue = self._queues[key]
        jobs = list(islice(queue, limit))
        for _ in jobs:
            queue.popleft()
        self.waiting -= len(jobs)
        return jobs

    def end(self, jobs: Sequence[Job], finished: int) -> None:
        """Take in that the first of the jobs are finished; the others go back."""
        key = jobs[0].key
        self._running.remove(key)
        if rest := jobs[finished:]:
            self._replace([*rest, *self._unstarted()])
        elif queue := self._queues[key]:
            self._offer(queue[0])
        else:
            del self._queues[key]

    def pause(self, sources: set[str]) -> None:
        """Set aside the jobs of these sources, and of no others."""
        if sources != self._paused:
            self._paused = sources
            self._replace(self._unstarted())

    def keep_only(self, is_wanted: Callable[[Job], bool]) -> None:
        """Forget the other jobs, except those that are running."""
        self._replace(filter(is_wanted, self._unstarted()))

    def _unstarted(self) -> list[Job]:
        return [*self._held, *(job for queue in self._queues.values() for job in queue)]

    def _replace(self, jobs: Iterable[Job]) -> None:
        self._queues = {key: deque() for key in self._running}
        self._ready, self._stalled, self._held, self.waiting = [], {}, [], 0
        for job in sorted(jobs, key=lambda job: job.number):
            self._place(job)

    def _place(self, job: Job) -> None:
        if job.source in self._paused:
            job.stall = None  # its place goes to another job
            self._held.append(job)
            return
        if job.key not in self._queues:
            self._queues[job.key] = deque()
            self._offer(job)
        else:
            job.stall = None  # the same, if a resumed job has come before it
        self._queues[job.key].append(job)
        self.waiting += 1

    def _offer(self, head: Job) -> None:
        if head.stall:
            self._stalled[head.key] = head.stall.until
        else:
            heappush(self._ready, (head.number, head.key))
