"""Decides which received messages are tried next. Does no I/O.

Messages with the same key form a queue, and only its head can start. Among the heads,
the oldest goes first. A head that has met a transient error keeps its place among the
``concurrency`` until it is finished, so an outage tries no further messages.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from heapq import heappop, heappush
from itertools import count, islice
from math import inf
from typing import Final

lazy from walferry.inbox.message import Arrival, Message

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
    """A message that is not finished.

    Attributes:
        number: its place in the broker's order.
        was_interrupted: whether a try has ended without a result.

    """

    number: int
    message: Message  # as the receiver knows it
    arrival: Arrival
    key: object
    source: str
    was_interrupted: bool = False


class Scheduler:
    """Call :meth:`end` for each list that :meth:`start` has returned.

    With a concurrency of 1, all messages count as one key, and keep the broker's order.

    Attributes:
        stalls: the jobs that have met a transient error, also during their next try.

    """

    def __init__(self, concurrency: int) -> None:
        self._concurrency = concurrency
        self._numbers = count()
        self._queues: dict[object, deque[Job]] = {}  # also for each running key
        self._running: set[object] = set()
        self._ready: list[tuple[int, object]] = []  # a heap
        self._paused: set[str] = set()
        self._held: list[Job] = []
        self.stalls: dict[Job, Stall] = {}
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
        return len(self._backing_off()) >= self._concurrency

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
        stalled = self._backing_off()
        if self._ready and len(self._running) + len(stalled) < self._concurrency:
            return -inf
        return min(stalled.values(), default=inf)

    def start(self, now: float, limit: int) -> list[Job]:
        """Return up to ``limit`` jobs of one key, for one transaction; or none."""
        if self.next_start() > now:
            return []
        if due := [key for key, until in self._backing_off().items() if until <= now]:
            key, limit = due[0], 1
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
        """Mark the first ``finished`` jobs as done, and requeue the rest."""
        key = jobs[0].key
        self._running.remove(key)
        if finished:
            self.stalls.pop(jobs[0], None)
        if rest := jobs[finished:]:
            for job in rest:
                job.was_interrupted = True
            self._replace([*rest, *self._unstarted()])
        elif queue := self._queues[key]:
            self._offer(queue[0])
        else:
            del self._queues[key]

    def stall(self, jobs: Sequence[Job], stall: Stall) -> None:
        """Instead of :meth:`end`: all go back, and the first waits for its next try."""
        self.stalls[jobs[0]] = stall
        self.end(jobs, 0)

    def pause(self, sources: set[str]) -> None:
        """Set aside the jobs of these sources, and of no others."""
        if sources != self._paused:
            self._paused = sources
            self._replace(self._unstarted())

    def keep_only(self, is_wanted: Callable[[Job], bool]) -> None:
        """Forget the other jobs, except those that are running."""
        self.stalls = {
            job: stall for job, stall in self.stalls.items() if is_wanted(job)
        }
        self._replace(filter(is_wanted, self._unstarted()))

    def _backing_off(self) -> dict[object, float]:
        """Return the keys whose first job is stalled, each with its next try."""
        return {
            job.key: stall.until
            for job, stall in self.stalls.items()
            if job.key not in self._running
        }

    def _unstarted(self) -> list[Job]:
        return [*self._held, *(job for queue in self._queues.values() for job in queue)]

    def _replace(self, jobs: Iterable[Job]) -> None:
        self._queues = {key: deque() for key in self._running}
        self._ready, self._held, self.waiting = [], [], 0
        for job in sorted(jobs, key=lambda job: job.number):
            self._place(job)

    def _place(self, job: Job) -> None:
        if job.source in self._paused:
            self.stalls.pop(job, None)  # its place goes to another job
            self._held.append(job)
            return
        if job.key not in self._queues:
            self._queues[job.key] = deque()
            self._offer(job)
        else:
            self.stalls.pop(job, None)  # only a key's first job can be stalled
        self._queues[job.key].append(job)
        self.waiting += 1

    def _offer(self, head: Job) -> None:
        if head not in self.stalls:
            heappush(self._ready, (head.number, head.key))
