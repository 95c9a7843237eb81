"""Per-key queues of events, and the choice of which key to send next. No I/O."""

from __future__ import annotations

import heapq
import itertools
from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Generic, NamedTuple, TypeVar

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterator

    from cdc.outbox import Event

BatchT = TypeVar("BatchT")


class Queued(NamedTuple, Generic[BatchT]):
    """An event, its place in commit order, and the batch that waits for it."""

    number: int
    event: Event
    batch: BatchT


@dataclass(slots=True, eq=False)
class KeyQueue(Generic[BatchT]):
    """The unsent events of one key. Only the first is ever in flight.

    Attributes:
        failures: failed attempts to send the first event.
        own_failures: the failed attempts during which other keys were succeeding, which
            suggests that the event is at fault.
        was_rejected: whether the last failure was a rejection.
        deliveries_seen: the sender's count of deliveries at the last failure.

    """

    key: Hashable
    events: deque[Queued[BatchT]] = field(default_factory=deque)
    failures: int = 0
    own_failures: int = 0
    was_rejected: bool = False
    deliveries_seen: int = 0


class KeyQueues(Generic[BatchT]):
    """Hands out keys oldest event first, so that the position advances steadily.

    A key that :meth:`take` has returned is not returned again until it is passed to
    :meth:`advance` or :meth:`retry`.

    Attributes:
        flowing: the number of queued events whose key is not failing.

    """

    def __init__(self) -> None:
        self._queues: dict[Hashable, KeyQueue[BatchT]] = {}
        self._fresh: list[tuple[int, KeyQueue[BatchT]]] = []
        self._retries: list[tuple[int, KeyQueue[BatchT]]] = []
        self._numbers = itertools.count()
        self.flowing = 0

    def __iter__(self) -> Iterator[KeyQueue[BatchT]]:
        return iter(self._queues.values())

    @property
    def has_fresh(self) -> bool:
        """Whether an event that has never been tried is ready."""
        return bool(self._fresh)

    def add(self, key: Hashable | None, event: Event, batch: BatchT) -> None:
        """Queue an event. An event without a key gets a queue of its own."""
        number = next(self._numbers)
        key = number if key is None else key
        queue = self._queues.get(key)
        if queue is None:
            queue = self._queues[key] = KeyQueue(key)
            heapq.heappush(self._fresh, (number, queue))
        queue.events.append(Queued(number, event, batch))
        self.flowing += not queue.failures

    def take(self, *, fresh_first: bool) -> KeyQueue[BatchT] | None:
        """Return the next key to send, if any is ready."""
        first, second = self._retries, self._fresh
        ready = (second or first) if fresh_first else (first or second)
        return heapq.heappop(ready)[1] if ready else None

    def fail(self, queue: KeyQueue[BatchT]) -> None:
        """Count a failed attempt. :meth:`take` skips the key until :meth:`retry`."""
        if not queue.failures:
            self.flowing -= len(queue.events)
        queue.failures += 1

    def retry(self, queue: KeyQueue[BatchT]) -> None:
        """Make a failed key ready again."""
        heapq.heappush(self._retries, (queue.events[0].number, queue))

    def advance(self, queue: KeyQueue[BatchT], count: int = 1) -> list[Queued[BatchT]]:
        """Remove and return a key's first events, and make its next one ready."""
        if queue.failures:
            self.flowing += len(queue.events)
        queue.failures = queue.own_failures = 0
        queue.was_rejected = False
        done = [queue.events.popleft() for _ in range(count)]
        self.flowing -= count
        if queue.events:
            heapq.heappush(self._fresh, (queue.events[0].number, queue))
        else:
            del self._queues[queue.key]
        return done
