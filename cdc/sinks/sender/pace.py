"""Finds the rate that a destination can take, as TCP does for a network. No I/O.

When failures exceed the ``tolerance``, whatever their status, the rate and the
concurrency are cut to what has just been succeeding. ``growth`` then raises them again.
A rate limiter needs the first, and a small pool of workers the second.
"""

from __future__ import annotations

import math
from collections import deque
from itertools import pairwise
from typing import Final

from cdc.sinks.sender.growth import Growth
from cdc.sinks.sender.tolerance import Tolerance

_TIMER_S: Final = 0.001
"""A timer can be this late, for which the next request may make up."""

_FULL_SPEED_S: Final = 0.0001
_LEAST_CUT: Final = 1.1
_MOST_CUT: Final = 2.0
_FIRST_CUT_S: Final = 0.03
"""The throughput during an outage says nothing about capacity, so a cut is bounded."""

_SEARCH_CUT: Final = 8
_SEARCH_S: Final = 0.5
"""Until a limit is known, cuts may be larger, up to this interval. Otherwise a quota
per minute would take many minutes to find."""

_SAMPLES: Final = 256
_BLOCKED_GAPS: Final = 8
"""A wait of this many average gaps shows a quota per period, or an outage."""

_STABLE_SAMPLES: Final = 16
_STABLE_CHANGE: Final = 0.8
"""A cut confirms the previous one if that lasted, and the new interval is similar."""

_WINDOW_STEPS: Final = 50


class Pace:
    """Spaces out requests.

    Attributes:
        interval_s: 0 at full speed.

    """

    def __init__(self, longest_s: float) -> None:
        self._longest_s = longest_s
        self._tolerance, self._growth = Tolerance(), Growth()
        self.interval_s = self._cut_to_s = self._due_at = 0.0
        self._window = 0
        self._cut_at = self._failed_at = -math.inf
        self._failures = 0  # since _failed_at
        # When each success since the cut started, and the requests in flight with it.
        self._recent: deque[tuple[float, int]] = deque(maxlen=_SAMPLES)

    def opens_at(self, in_flight: int) -> float:
        """Return the earliest time for the next request.

        Beyond the concurrency that has been succeeding, it waits for another request to
        end. The wait is short, since that one may hang.
        """
        is_full = self._growth.steps < _WINDOW_STEPS and in_flight >= self._window
        return self._due_at + (self._cut_to_s if is_full else 0.0)

    def requested(self, now: float) -> None:
        """Note the start of a request."""
        # Refusals return much sooner than the success that triggers the cut.
        interval_s = self.interval_s * (_LEAST_CUT if self._failures > 1 else 1)
        self._due_at = next_turn(self._due_at, now, interval_s)

    def failed(self, started_at: float) -> None:
        """Count a failure that may be a sign of load."""
        if started_at >= self._cut_at:
            if not self._failures:
                self._failed_at = started_at
            self._failures += 1

    def succeeded(self, started_at: float, now: float, in_flight: int) -> None:
        """Adjust the rate to a success, and to the failures before it."""
        if started_at < self._cut_at:
            return
        self._recent.append((started_at, in_flight))
        if self._failures and started_at < self._failed_at:
            return  # only a later request shows for how long the destination was closed
        failures, self._failures = self._failures, 0
        if self._tolerance.is_exceeded(failures):
            self._cut(now)
        elif self.interval_s > _FULL_SPEED_S:
            # As after a rolling deploy: the failures have ended, and no limit is known.
            is_over = self._has_lasted and not self._growth.knows_limit
            is_hurried = is_over and self._cut_to_s < 1
            self.interval_s /= self._growth.step(self.interval_s, is_hurried=is_hurried)
        else:
            self.interval_s = self._cut_to_s = 0.0
            self._tolerance.slowdown = 1.0
            self._growth.forget_limit()

    @property
    def _has_lasted(self) -> bool:
        return len(self._recent) > _STABLE_SAMPLES

    def _cut(self, now: float) -> None:
        measured_s, longest_gap_s = _gaps([at for at, _ in self._recent])
        most_s = max(self._cut_to_s * _MOST_CUT, _FIRST_CUT_S)
        # Far above the destination's limit, a cut removes refusals, not throughput.
        is_binding = measured_s < 2 * most_s
        if not self._growth.knows_limit:
            search_s = min(self._cut_to_s * _SEARCH_CUT, measured_s / 2, _SEARCH_S)
            most_s = max(most_s, search_s)
        interval_s = min(self._estimate_s(measured_s, longest_gap_s), most_s)
        if self._cut_to_s:
            change = interval_s / self._cut_to_s
            is_same = self._has_lasted and change > _STABLE_CHANGE
            self._growth.review(is_same_limit=is_same)
            if is_binding or change < 1:
                interval_s /= self._tolerance.review(change)
        self.interval_s = self._cut_to_s = min(interval_s, self._longest_s)
        self._window = _usual_concurrency([count for _, count in self._recent])
        self._recent = deque([(now, 1)], _SAMPLES)
        self._cut_at, self._growth.steps = now, 0.0

    def _estimate_s(self, measured_s: float, longest_gap_s: float) -> float:
        """Return the interval that the destination can probably take."""
        least_s = max(self.interval_s * _LEAST_CUT, _TIMER_S)
        interval_s = max(measured_s, least_s)
        if self.interval_s and longest_gap_s < _BLOCKED_GAPS * measured_s:
            # Each refusal has cost a whole turn, so the limit is in between.
            return math.sqrt(interval_s * least_s)
        return interval_s


def _gaps(times: list[float]) -> tuple[float, float]:
    """Return the mean and the longest gap between points in time."""
    gaps = [later - earlier for earlier, later in pairwise(sorted(times))] or [math.inf]
    return sum(gaps) / len(gaps), max(gaps)


def _usual_concurrency(counts: list[int]) -> int:
    """Return a fifth more than the 80th percentile of the latest counts.

    Their maximum would be too high, because refused requests are in flight too.
    """
    latest = sorted(counts[-_STABLE_SAMPLES:])
    return latest[len(latest) * 4 // 5] * 6 // 5


def next_turn(due_at: float, now: float, interval_s: float) -> float:
    """Return when a request may follow one that starts now, and was due earlier."""
    return (due_at if now - due_at < 2 * _TIMER_S else now) + interval_s
