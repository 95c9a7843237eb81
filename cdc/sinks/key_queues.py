"""Per-key queues of events, and the choice of which key to send next. No I/O.

Failures, pauses and concurrency are kept per topic, because a gateway may route each
topic to another service. A second limit spans all topics, in case they share one.
"""

from __future__ import annotations

import itertools
from collections import deque
from dataclasses import dataclass, field
from heapq import heappop, heappush
from typing import TYPE_CHECKING, Final, Generic, NamedTuple, TypeVar

from cdc.sinks.concurrency import ConcurrencyLimit

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterator

    from cdc.outbox import Event

BatchT = TypeVar("BatchT")

OUTAGE_KEYS: Final = 10
"""A topic is down once this many new events have failed with no success since."""

MAX_TOPICS: Final = 1000
"""Topics come from rows, so whatever is remembered about idle ones needs a bound."""

_RESERVED_SHARE: Final = 8
"""One connection in this many is kept for other topics, in case a topic hangs."""


class Queued(NamedTuple, Generic[BatchT]):
    """An event, its place in commit order, and the batch that waits for it."""

    number: int
    event: Event
    batch: BatchT


@dataclass(slots=True, eq=False)
class Topic(Generic[BatchT]):
    """The keys of a topic that are ready to be sent, and how its requests have fared.

    Attributes:
        fresh: a heap of the keys whose first event has not been tried.
        retries: a heap of the keys whose backoff has ended.
        keys: the number of its queues, ready or not.
        failing: identifies the new events that have failed since the last success.
        has_failed: whether the latest request to finish failed.
        is_offered: whether it is in the heap of topics that are ready.

    """

    limit: ConcurrencyLimit
    fresh: list[tuple[int, KeyQueue[BatchT]]] = field(default_factory=list)
    retries: list[tuple[int, KeyQueue[BatchT]]] = field(default_factory=list)
    keys: int = 0
    in_flight: int = 0
    failing: set[Hashable] = field(default_factory=set)
    has_failed: bool = False
    is_paused: bool = False
    is_offered: bool = False

    @property
    def is_down(self) -> bool:
        """Whether its failures look like an outage."""
        return len(self.failing) >= OUTAGE_KEYS


@dataclass(slots=True, eq=False)
class KeyQueue(Generic[BatchT]):
    """The unsent events of one key. Only the first is ever in flight.

    Attributes:
        topic: that of the first event.
        request: the number of the key's latest request.
        since: the first event's first request, or the latest that followed a success.
        follows_success: whether a request of the same topic that is later than
            ``since`` had succeeded when the latest one started.
        failures: failed attempts to send the first event.
        own_failures: those of them that are blamed on the event.

    """

    key: Hashable
    topic: Topic[BatchT]
    events: deque[Queued[BatchT]]
    request: int = 0
    since: int = 0
    follows_success: bool = False
    failures: int = 0
    own_failures: int = 0


class KeyQueues(Generic[BatchT]):
    """Hands out keys oldest event first, so that the position advances steadily.

    A key from :meth:`take` is in flight until :meth:`succeed`, :meth:`fail` or
    :meth:`release`. It is handed out again after :meth:`advance` or :meth:`retry`.

    Attributes:
        limit: on the requests of all topics together.
        in_flight: the number of those requests.
        events: the number of queued events.

    """

    def __init__(self, concurrency: int) -> None:
        self._queues: dict[Hashable, KeyQueue[BatchT]] = {}
        self._topics: dict[str, Topic[BatchT]] = {}
        self._ready: list[tuple[int, Topic[BatchT]]] = []
        self._numbers = itertools.count()
        self._requests = itertools.count(1)
        self._per_topic = concurrency
        self.limit = ConcurrencyLimit(concurrency)
        self.in_flight = self.events = 0

    def __iter__(self) -> Iterator[KeyQueue[BatchT]]:
        return iter(self._queues.values())

    def add(self, key: Hashable | None, event: Event, batch: BatchT) -> None:
        """Queue an event. An event without a key gets a queue of its own."""
        number = next(self._numbers)
        key, queued = number if key is None else key, Queued(number, event, batch)
        self.events += 1
        if (queue := self._queues.get(key)) is not None:
            queue.events.append(queued)
            return
        topic = self._join(event.topic)
        queue = self._queues[key] = KeyQueue(key, topic, deque((queued,)))
        heappush(topic.fresh, (number, queue))
        if not topic.is_offered:
            self._offer(topic)

    def take(self) -> KeyQueue[BatchT] | None:
        """Return the next key to send, if one is ready and the limits allow it."""
        limit = self.limit
        if self.in_flight < limit.value:
            topic = self._next_topic()
        elif self.in_flight == limit.value < limit.maximum and not limit.is_slow:
            topic = self._next_responsive_topic()
        else:
            return None
        if topic is None:
            return None
        # After a failure, prefer an untried event: its success would show that the
        # topic is not down.
        fresh, retries = topic.fresh, topic.retries
        ready = (fresh or retries) if topic.has_failed else (retries or fresh)
        queue = heappop(ready)[1]
        queue.request = request = next(self._requests)
        if not queue.failures:
            queue.since = request
        queue.follows_success = topic.limit.newest_success > queue.since
        if queue.follows_success:
            queue.since = request
        self.in_flight += 1
        topic.in_flight += 1
        self._offer(topic)
        return queue

    def succeed(self, queue: KeyQueue[BatchT], *, is_slow: bool) -> None:
        """End a request that has delivered the key's first event."""
        topic = queue.topic
        self.limit.succeeded(queue.request, is_slow=is_slow)
        topic.limit.succeeded(queue.request, is_slow=is_slow)
        if topic.has_failed:
            topic.has_failed = False
            topic.failing.clear()
        self.release(queue)

    def fail(
        self, queue: KeyQueue[BatchT], *, timed_out: bool, witness: Hashable | None
    ) -> None:
        """End a request that has failed.

        Only an event's first failure says something about its topic. It counts toward
        an outage once for each distinct ``witness``, and not at all for None.
        """
        topic = queue.topic
        if not queue.failures:
            if witness is not None and not topic.is_down:
                topic.failing.add(witness)
            if timed_out:
                self.limit.timed_out(queue.request)
                topic.limit.timed_out(queue.request)
        queue.failures += 1
        topic.has_failed = True
        self.release(queue)

    def release(self, queue: KeyQueue[BatchT]) -> None:
        """End a request without an outcome."""
        self.in_flight -= 1
        queue.topic.in_flight -= 1
        if not queue.topic.is_offered:
            self._offer(queue.topic)

    def retry(self, queue: KeyQueue[BatchT]) -> None:
        """Make a failed key ready again."""
        heappush(queue.topic.retries, (queue.events[0].number, queue))
        self._offer(queue.topic)

    def resume(self, topic: Topic[BatchT]) -> None:
        """End a topic's pause."""
        topic.is_paused = False
        self._offer(topic)

    def advance(self, queue: KeyQueue[BatchT]) -> Queued[BatchT]:
        """Remove and return a key's first event, and make its next one ready."""
        done, topic = queue.events.popleft(), queue.topic
        self.events -= 1
        queue.failures = queue.own_failures = 0
        if queue.events:
            number, event, _ = queue.events[0]
            queue.topic = following = self._join(event.topic)
            heappush(following.fresh, (number, queue))
            if not following.is_offered:
                self._offer(following)
        else:
            del self._queues[queue.key]
        topic.keys -= 1
        if not topic.keys and len(self._topics) > MAX_TOPICS:
            del self._topics[done.event.topic]
        return done

    def remove_successor(self, queue: KeyQueue[BatchT]) -> Queued[BatchT]:
        """Remove and return a key's second event."""
        removed = queue.events[1]
        del queue.events[1]
        self.events -= 1
        return removed

    def _join(self, name: str) -> Topic[BatchT]:
        topic = self._topics.get(name)
        if topic is None:
            maximum = self.limit.maximum
            if self._topics:
                self._per_topic = maximum - maximum // _RESERVED_SHARE
            topic = self._topics[name] = Topic(ConcurrencyLimit(maximum))
        topic.keys += 1
        return topic

    def _offer(self, topic: Topic[BatchT]) -> None:
        if not topic.is_offered and (ready := topic.retries or topic.fresh):
            topic.is_offered = True
            heappush(self._ready, (ready[0][0], topic))

    def _next_topic(self) -> Topic[BatchT] | None:
        """Pop topics until one may send. The others are offered again when they may."""
        while self._ready:
            topic = heappop(self._ready)[1]
            topic.is_offered = False
            most = self._per_topic
            if topic.has_failed and topic.is_down:
                most = (most + 1) // 2
            busy = topic.in_flight
            if busy < most and busy < topic.limit.value and not topic.is_paused:
                return topic
        return None

    def _next_responsive_topic(self) -> Topic[BatchT] | None:
        """Return a topic without timeouts, which may exceed a lowered limit by one.

        Otherwise another topic's hanging request could hold the only connection.
        """
        passed = []
        while (topic := self._next_topic()) and topic.limit.value < topic.limit.maximum:
            passed.append(topic)
        for one in passed:
            self._offer(one)
        return topic
