"""One topic's events that can be sent, and what its responses have shown. No I/O.

First attempts and retries are kept apart. A few stuck events fail all their retries,
which says nothing about the destination, and must not delay new events.
"""

from __future__ import annotations

import math
from bisect import insort
from collections import deque
from dataclasses import dataclass
from heapq import heappop, heappush
from typing import TYPE_CHECKING, Final, Generic

from cdc.sinks.sender.concurrency import ConcurrencyLimit
from cdc.sinks.sender.key_queues import BatchT
from cdc.sinks.sender.outage import OUTAGE_KEYS, Streak

if TYPE_CHECKING:
    from collections.abc import Container

    from cdc.sinks.sender.key_queues import Queued

_FRESH_PER_RETRY: Final = 4
"""After a failed retry, this many first attempts go ahead of the next retry."""

_PROBE_AFTER: Final = 5
_RETRY_PROBES: Final = 0.4
"""The share of a down topic's probes that are retries."""

_GOLDEN_RATIO: Final = 0.618034
"""Its multiples are spread evenly, so they stand in for random numbers."""

_PACED_STREAK: Final = 3
"""Behind a limiter, the backoff begins after this many failures in a row."""

_LONGEST_STREAK: Final = 200
_LONGEST_PAUSE_S: Final = 60.0
_RECENT: Final = 16
_HISTORY: Final = (1 << _RECENT) - 1
_PACED_FOR: Final = 512
_CREDIT_PER_RETRY: Final = 4
_MOST_CREDIT: Final = 12


@dataclass(slots=True, eq=False)
class Attempts(Generic[BatchT]):
    """The attempts to send one event.

    Attributes:
        request: the number of the latest request, in the order in which they start.
        started_at: when that request started.
        since: only a success after this request number is evidence against the event.
        follows_success: whether there was such a success before the latest request.
        failures: how many attempts have failed.
        own_failures: how many of those are blamed on the event.
        failed_at: when the first attempt failed.
        retry_at: when the backoff ends.

    """

    queued: Queued[BatchT]
    topic: Topic[BatchT]
    request: int
    since: int
    started_at: float
    follows_success: bool = False
    failures: int = 0
    own_failures: int = 0
    failed_at: float = 0.0
    retry_at: float = 0.0


class Topic(Generic[BatchT]):
    """Decides when a topic may send, and which of its events goes next.

    Attributes:
        keys: how many keys have their first event in this topic.
        paced_for: for how many more events the topic follows the shared pace. An
            isolated failure must not tie it to another route's limit for long.
        newest_delivered: the highest number of a delivered event.

    """

    def __init__(self, name: str, concurrency: int, longest_pause_s: float) -> None:
        self.name = name
        self.limit = ConcurrencyLimit(concurrency)
        self.keys = self.in_flight = self.paced_for = 0
        self.newest_delivered = self.newest_request = 0
        self._history = 0  # a bit per recent first attempt, set if it failed
        self._fresh: deque[Queued[BatchT]] = deque()
        self._retries: list[tuple[int, int, Attempts[BatchT]]] = []
        self._fresh_streak = Streak(longest_pause_s)
        self._retry_streak = Streak(longest_pause_s)
        self._fresh_turns = 0
        self._stuck = 0  # retries in a row that failed although other requests succeed
        self._paused_until = 0.0
        self._has_waited = self._has_retry_failed = False
        self._credit = 0  # how many more failures may count as load

    @property
    def is_down(self) -> bool:
        """Whether enough different events have failed in a row to suggest an outage."""
        streak = self._fresh_streak
        return streak.is_down and streak.failures >= OUTAGE_KEYS

    @property
    def mostly_succeeds(self) -> bool:
        """Whether the latest first attempt has succeeded, and most recent ones."""
        failed = self._history.bit_count()
        return not self._fresh_streak.failures and 2 * failed < _RECENT

    @property
    def has_untried(self) -> bool:
        """Whether an event is ready for its first attempt."""
        return bool(self._fresh)

    def add(self, queued: Queued[BatchT]) -> None:
        """Make an event ready for its first attempt."""
        self.keys += 1
        if self._fresh and queued.number < self._fresh[-1].number:
            insort(self._fresh, queued)
        else:
            self._fresh.append(queued)

    def add_retry(self, attempts: Attempts[BatchT]) -> None:
        """Make an event ready again. Those that have failed least go first."""
        heappush(self._retries, (attempts.failures, attempts.queued.number, attempts))

    def remove(self, numbers: Container[int]) -> list[Attempts[BatchT]]:
        """Drop ready events by their numbers; return the retries among them."""
        removed = [entry[2] for entry in self._retries if entry[1] in numbers]
        self._retries = sorted(one for one in self._retries if one[1] not in numbers)
        self._fresh = deque(one for one in self._fresh if one.number not in numbers)
        return removed

    def priority(self) -> int | None:
        """Return the number of an event at the front, or None if none is ready."""
        if self._retries:
            return self._retries[0][1]
        return self._fresh[0].number if self._fresh else None

    def opens_at(self) -> float:
        """Return the earliest time for the next request; infinity if there is none."""
        when = self._fresh_streak.opens_at if self._fresh else math.inf
        if self._retries and not (self._fresh and self._fresh_streak.is_down):
            when = min(when, self._retry_streak.opens_at)
        return when if when > self._paused_until else self._paused_until  # noqa: FURB136 - faster

    def start(self, request: int, now: float) -> Attempts[BatchT]:
        """Return the event to send, and count it as in flight."""
        self.in_flight += 1
        self.newest_request = request
        streak = self._fresh_streak
        if not (self._retries or streak.failures):
            self._fresh_turns -= 1
            return Attempts(self._fresh.popleft(), self, request, request, now)
        chance = request * _GOLDEN_RATIO % 1
        if self._fresh:
            streak.requested(now)
        if self._retries and self._is_turn_of_retry(now, chance):
            self._retry_streak.requested(now)
            if self._has_retry_failed and self._fresh and self._fresh_turns <= 0:
                self._fresh_turns = _FRESH_PER_RETRY
            attempts = heappop(self._retries)[2]
            attempts.request, attempts.started_at = request, now
            attempts.follows_success = self.limit.newest_success > attempts.since
            return attempts
        self._fresh_turns -= 1
        is_failing = streak.failures >= _PROBE_AFTER or streak.is_down
        queued = self._probe(chance) if is_failing else self._fresh.popleft()
        return Attempts(queued, self, request, request, now)

    def _is_turn_of_retry(self, now: float, chance: float) -> bool:
        if not self._fresh:
            return True
        if self._fresh_streak.is_down:
            return 10 * chance % 1 < _RETRY_PROBES  # the later digits
        return self._fresh_turns <= 0 and now >= self._retry_streak.opens_at

    def _probe(self, chance: float) -> Queued[BatchT]:
        """Take the newest event or any other: the oldest may all be one tenant's."""
        index = int(chance * len(self._fresh)) if self._fresh_turns % 2 else -1
        queued = self._fresh[index]
        del self._fresh[index]
        return queued

    def succeeded(self, attempts: Attempts[BatchT]) -> None:
        """Record a success."""
        if attempts.queued.number > self.newest_delivered:  # noqa: PLR1730 - faster
            self.newest_delivered = attempts.queued.number
        if attempts.failures:
            self._credit = min(self._credit + _CREDIT_PER_RETRY, _MOST_CREDIT)
            self._stuck = self._fresh_turns = 0
            self._has_waited = self._has_retry_failed = False
        elif self.paced_for:
            self.paced_for -= 1
            self._history = self._history << 1 & _HISTORY
        if self._fresh_streak.failures or self._retry_streak.failures:
            self._fresh_streak.end()
            self._retry_streak.end()

    def suggests_load(self, attempts: Attempts[BatchT]) -> bool:
        """Return whether a failure may be due to load, before :meth:`failed` has it.

        Slowing down does not help a failing tenant. So failures count only as long as
        retries succeed, each of which vouches for a few of them.
        """
        is_repeat = (
            self._has_retry_failed
            if attempts.failures > 1
            else self._fresh_streak.failures > 1
        )
        if is_repeat or not self._credit:
            return False
        self._credit -= 1
        self._follow_pace()
        return True

    def failed(
        self, attempts: Attempts[BatchT], now: float, *, is_own: bool, is_paced: bool
    ) -> None:
        """Record a failure; ``is_own`` means that it is no sign of an outage."""
        limit = _PACED_STREAK if is_paced else OUTAGE_KEYS
        if attempts.failures == 1:
            streak = self._fresh_streak
            self._history = self._history << 1 & _HISTORY | 1
            self._follow_pace()
            # While some events are known to be stuck, a streak is likely more of them.
            limit = min(limit + self._stuck, _LONGEST_STREAK)
        else:
            streak, self._has_retry_failed = self._retry_streak, True
            self._stuck += attempts.follows_success and not streak.failures
        if is_own:
            streak.opens_at = 0.0
        else:
            streak.failed(now, limit)

    def _follow_pace(self) -> None:
        self.paced_for = min(4 * self.paced_for + _RECENT, _PACED_FOR)

    def discount(self) -> None:
        """Take back the failed first attempt of an event that has been rejected."""
        self._fresh_streak.failures -= self._fresh_streak.failures > 1

    def asked_to_wait(self, now: float, seconds: float) -> None:
        """Pause if the topic is down; but only once, since one tenant may be meant."""
        if self.is_down and not self._has_waited:
            self._has_waited = True
            self.pause(now + min(seconds, _LONGEST_PAUSE_S))

    def pause(self, until: float) -> None:
        """Start no request before the given time."""
        self._paused_until = max(self._paused_until, until)

    def resume(self) -> None:
        """End any pause and backoff."""
        self._paused_until = 0.0
        self._fresh_streak.end()
