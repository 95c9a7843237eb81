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
from cdc.sinks.failures import Busy, TimedOut
from cdc.sinks.rate_limit import BRIEF_BACKOFF_S, LONGEST_INTERVAL_S, Pace

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Hashable, Iterator

    from cdc.errors import CdcError
    from cdc.outbox import Event

BatchT = TypeVar("BatchT")

OUTAGE_KEYS: Final = 10
"""A topic is down once this many new events have failed with no success since."""

_FIRST_BACKOFF_S: Final = 0.1

_ASKING_KEYS: Final = 3
"""A topic that is down pauses when this many of its keys have been told to wait.

It pauses once per outage: the keys may all be one tenant's, with others behind them.
"""

MAX_TOPICS: Final = 1000
"""Topics come from rows, so whatever is remembered about idle ones needs a bound."""

_RESERVED_SHARE: Final = 8
"""One connection in this many is kept for other topics, in case a topic hangs."""


class Queued(NamedTuple, Generic[BatchT]):
    """An event that waits to be delivered.

    ``number`` increases in commit order. ``batch`` is the batch that the event came in.
    """

    number: int
    event: Event
    batch: BatchT


@dataclass(slots=True, eq=False)
class Topic(Generic[BatchT]):
    """The scheduling state of a topic: when it may send, and which key goes next.

    Each event key has its own queue. Only a queue's first event can be sent.

    Attributes:
        fresh: a heap of the queues whose first event has not been tried.
        retries: a heap of the queues whose first event is due for a retry.
        keys: the total number of the topic's queues.
        failing: identifies the events or keys whose first attempt has failed since the
            topic's last success. Too many of these indicate an outage.
        has_failed: whether the most recently finished request failed.
        asked_until: the retry times that the destination has recently asked for, as
            with HTTP's Retry-After. Only responses to first attempts count.
        paused_until: the end of a pause that the destination has demanded.
        requested_at: when the topic's latest request started.
        is_offered: whether the topic is in line to send a request.

    """

    limit: ConcurrencyLimit
    pace: Pace = field(default_factory=Pace)
    fresh: list[tuple[int, KeyQueue[BatchT]]] = field(default_factory=list)
    retries: list[tuple[int, KeyQueue[BatchT]]] = field(default_factory=list)
    keys: int = 0
    in_flight: int = 0
    failing: set[Hashable] = field(default_factory=set)
    has_failed: bool = False
    asked_until: tuple[float, ...] = ()
    paused_until: float = 0.0
    requested_at: float = 0.0
    is_offered: bool = False

    @property
    def is_down(self) -> bool:
        """Whether enough different events have failed in a row to suggest an outage."""
        return len(self.failing) >= OUTAGE_KEYS

    def opens_at(self) -> float:
        """Return the earliest time at which this topic's next request may start."""
        if self.has_failed and self.is_down:
            asked = self.asked_until
            return max(
                self.paused_until,
                self.requested_at + LONGEST_INTERVAL_S,
                min(asked) if len(asked) == _ASKING_KEYS else 0.0,
            )
        return max(self.paused_until, self.requested_at + self.pace.interval_s)

    def pop(self) -> KeyQueue[BatchT]:
        """Remove and return the queue whose first event should be sent next.

        Retries normally go first. After a failure, an untried event goes first instead,
        to test whether the whole topic is down. The exception is a retry that has just
        hit a rate limit: newer events must not keep overtaking it.
        """
        fresh, retries = self.fresh, self.retries
        if fresh and retries and self.has_failed:
            keeps_turn = retries[0][1].was_just_refused and not self.is_down
            return heappop(retries if keeps_turn else fresh)[1]
        return heappop(retries or fresh)[1]


@dataclass(slots=True, eq=False)
class KeyQueue(Generic[BatchT]):
    """The undelivered events of one key, and the retry state of the first event.

    Only the first event is ever in flight. If that event keeps failing while other
    requests to its topic succeed, the event itself is probably at fault.

    Attributes:
        topic: the topic of the first event.
        request: the number of the key's latest request. All requests are numbered in
            the order in which they start.
        since: the request number after which to look for a successful request to the
            topic. It advances when a success is found, so each success counts once.
        follows_success: whether a request after ``since`` had succeeded when the
            event's latest attempt started.
        failures: how many attempts to send the first event have failed.
        own_failures: how many failures are blamed on the event, not on the destination.
        failed_at: when the event first failed.
        was_just_refused: whether the destination answered the latest attempt with
            ``Busy``, and the resulting backoff is short.
        backoff_s: the delay before the next attempt. The sender caps the delay and adds
            jitter.

    """

    key: Hashable
    topic: Topic[BatchT]
    events: deque[Queued[BatchT]]
    request: int = 0
    since: int = 0
    follows_success: bool = False
    failures: int = 0
    own_failures: int = 0
    failed_at: float = 0.0
    was_just_refused: bool = False
    backoff_s: float = 0.0


class KeyQueues(Generic[BatchT]):
    """Schedules events for concurrent delivery, keeping each key's events in order.

    The oldest event goes first, so that the relay's checkpoint advances steadily. To
    deliver an event:

    1. Get a key's queue from :meth:`take`, and send the queue's first event.
    2. Report the outcome with :meth:`succeed`, :meth:`fail` or :meth:`release`.
    3. Call :meth:`advance` to move on to the key's next event, or :meth:`retry` to send
       the same event again.

    Attributes:
        limit: the limit on concurrent requests, across all topics.
        in_flight: the number of requests in flight, across all topics.
        events: the number of queued events.
        waiting: maps paused or rate-limited topics to the time when they may send
            again. :meth:`take` adds the entries. The caller must remove each entry, and
            schedule a call to :meth:`offer` for that time.

    """

    def __init__(
        self,
        concurrency: int,
        topic_of: Callable[[Event], str] = lambda event: event.topic,
    ) -> None:
        self._topic_of = topic_of
        self._queues: dict[Hashable, KeyQueue[BatchT]] = {}
        self._topics: dict[str, Topic[BatchT]] = {}
        self._ready: list[tuple[int, Topic[BatchT]]] = []
        self._numbers = itertools.count()
        self._requests = itertools.count(1)
        self._per_topic = concurrency
        self.limit = ConcurrencyLimit(concurrency)
        self.in_flight = self.events = 0
        self.waiting: dict[Topic[BatchT], float] = {}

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
        topic = self._join(self._topic_of(event))
        queue = self._queues[key] = KeyQueue(key, topic, deque((queued,)))
        heappush(topic.fresh, (number, queue))
        if not topic.is_offered:
            self.offer(topic)

    def take(self, now: float) -> KeyQueue[BatchT] | None:
        """Return the queue whose first event to send next, and count it as in flight.

        Returns None if no key is ready, or if the concurrency and rate limits allow no
        request now.
        """
        limit = self.limit
        if self.in_flight < limit.value:
            topic = self._next_topic(now)
        elif self.in_flight == limit.value < limit.maximum and not limit.is_slow:
            topic = self._next_responsive_topic(now)
        else:
            return None
        if topic is None:
            return None
        queue = topic.pop()
        topic.requested_at = now
        queue.request = request = next(self._requests)
        if not queue.failures:
            queue.since = request
        queue.follows_success = topic.limit.newest_success > queue.since
        if queue.follows_success:
            queue.since = request
        self.in_flight += 1
        topic.in_flight += 1
        self.offer(topic)
        return queue

    def succeed(self, queue: KeyQueue[BatchT], *, is_slow: bool) -> None:
        """Record that a key's first event was delivered, and free its request slot."""
        topic = queue.topic
        self.limit.succeeded(queue.request, is_slow=is_slow)
        topic.limit.succeeded(queue.request, is_slow=is_slow)
        topic.pace.delivered(was_just_refused=queue.was_just_refused)
        if topic.has_failed:
            topic.has_failed, topic.asked_until = False, ()
            topic.failing.clear()
        self.release(queue)

    def fail(
        self,
        queue: KeyQueue[BatchT],
        error: CdcError,
        now: float,
        witness: Hashable | None,
    ) -> None:
        """Record a failed attempt to send a key's first event, and set its backoff.

        Failed first attempts also serve to detect an outage. ``witness`` identifies
        what failed, such as the event or its key. The topic counts as down once
        ``OUTAGE_KEYS`` different witnesses have failed with no success in between. Pass
        None if this failure is no sign of an outage.
        """
        topic = queue.topic
        if not queue.failures:
            has_paused = topic.is_down and len(topic.asked_until) == _ASKING_KEYS
            if witness is not None and not topic.is_down:
                topic.failing.add(witness)
            queue.failed_at = now
            if isinstance(error, Busy) and not has_paused:
                asked = (*topic.asked_until, now + error.seconds)
                topic.asked_until = asked[-_ASKING_KEYS:] if error.seconds else ()
            elif isinstance(error, TimedOut):
                self.limit.timed_out(queue.request)
                topic.limit.timed_out(queue.request)
        if is_busy := isinstance(error, Busy):
            topic.pace.refused(is_down=topic.is_down)
            queue.backoff_s = topic.pace.backoff_after(queue.backoff_s, topic.keys)
        else:
            queue.backoff_s = max(2 * queue.backoff_s, _FIRST_BACKOFF_S)
        queue.was_just_refused = is_busy and queue.backoff_s < BRIEF_BACKOFF_S
        queue.failures += 1
        topic.has_failed = True
        self.release(queue)

    def release(self, queue: KeyQueue[BatchT]) -> None:
        """Free a key's request slot, without recording a success or a failure."""
        self.in_flight -= 1
        queue.topic.in_flight -= 1
        if not queue.topic.is_offered:
            self.offer(queue.topic)

    def retry(self, queue: KeyQueue[BatchT]) -> None:
        """Let :meth:`take` return a key again, now that its backoff has ended."""
        heappush(queue.topic.retries, (queue.events[0].number, queue))
        self.offer(queue.topic)

    def cancel_retries(
        self, topic: Topic[BatchT], queues: Container[KeyQueue[BatchT]]
    ) -> list[KeyQueue[BatchT]]:
        """Cancel the due retries of ``queues``, to give up on their first events.

        Returns the queues that had a retry due. If ``topic`` is paused because the
        destination kept answering ``Busy``, the pause ends too.
        """
        topic.asked_until = (0.0,) * len(topic.asked_until)
        cancelled = [queue for _, queue in topic.retries if queue in queues]
        topic.retries = sorted(pair for pair in topic.retries if pair[1] not in queues)
        self._ready = sorted(pair for pair in self._ready if pair[1] is not topic)
        topic.is_offered = False
        self.offer(topic)
        return cancelled

    def offer(self, topic: Topic[BatchT]) -> None:
        """Make a topic a candidate for the next request, if it has an event ready."""
        if not topic.is_offered and (ready := topic.retries or topic.fresh):
            topic.is_offered = True
            heappush(self._ready, (ready[0][0], topic))

    def advance(self, queue: KeyQueue[BatchT]) -> Queued[BatchT]:
        """Remove and return a key's first event, and make its next one ready."""
        done, topic = queue.events.popleft(), queue.topic
        self.events -= 1
        if queue.failures:
            queue.failures = queue.own_failures = 0
            queue.was_just_refused, queue.backoff_s = False, 0.0
        if queue.events:
            number, event, _ = queue.events[0]
            queue.topic = following = self._join(self._topic_of(event))
            heappush(following.fresh, (number, queue))
            if not following.is_offered:
                self.offer(following)
        else:
            del self._queues[queue.key]
        topic.keys -= 1
        if not topic.keys and len(self._topics) > MAX_TOPICS:
            del self._topics[self._topic_of(done.event)]
        return done

    def remove_successor(self, queue: KeyQueue[BatchT]) -> Queued[BatchT]:
        """Remove and return the event that waits behind a key's first event.

        When the first event is rejected, the sender uses this to set aside the events
        that must not overtake it.
        """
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

    def _next_topic(self, now: float) -> Topic[BatchT] | None:
        """Dequeue the next topic that may send now; return None if no topic may.

        Topics that are paused or at their concurrency limit are dropped from the line.
        They rejoin the line when the pause ends or a request finishes.
        """
        while self._ready:
            topic = heappop(self._ready)[1]
            topic.is_offered = False
            most = self._per_topic
            if topic.has_failed and topic.is_down:
                most = (most + 1) // 2
            busy = topic.in_flight
            if busy < most and busy < topic.limit.value:
                if (opens_at := topic.opens_at()) <= now:
                    return topic
                self.waiting[topic] = opens_at
        return None

    def _next_responsive_topic(self, now: float) -> Topic[BatchT] | None:
        """Dequeue the next topic that timeouts have not slowed down, or return None.

        Timeouts in one topic also lower the concurrency limit that all topics share. A
        hanging topic could thus block every other topic. To prevent this, the returned
        topic may exceed the shared limit by one request.
        """
        passed = []
        while (
            topic := self._next_topic(now)
        ) and topic.limit.value < topic.limit.maximum:
            passed.append(topic)
        for unresponsive in passed:
            self.offer(unresponsive)
        return topic
