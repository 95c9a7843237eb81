"""Finds the rate that a destination can take, as TCP does for a network. No I/O.

When failures accumulate, whatever their status, the rate and the concurrency drop to
what has just been succeeding. They then grow: slowly at first, to stay near the limit,
and ever faster while nothing fails.

A broken replica fails its share of the requests at any rate, and would slow them to a
halt. So if throughput only falls along with the rate, that share is tolerated instead.
"""

from __future__ import annotations

import math
from collections import deque
from itertools import pairwise
from typing import Final

_TIMER_S: Final = 0.001
"""A timer can be this late, for which the next request may make up."""

_SHORTEST_S: Final = 0.0001
_FIRST_CUT_S: Final = 0.03
_SEARCH_S: Final = 0.5
_LEAST_CUT: Final = 1.1
_MOST_CUT: Final = 2.0
"""The throughput during an outage says nothing about capacity, so a cut is bounded."""

_SAMPLES: Final = 256
_BLOCKED_GAPS: Final = 8
"""A wait of this many average gaps shows a quota per period, or an outage."""

_STABLE_SAMPLES: Final = 16
_STABLE_CHANGE: Final = 0.8
_MOST_CAUTION: Final = 4.0
_GROWTH: Final = 2e-5
"""The rate regains 20 % in 30 steps, and doubles in 50."""

_SEARCH_STEPS_PER_S: Final = 10
"""The growth while no limit has been confirmed, as after a rolling deploy."""

_MOST_GROWTH: Final = 1.1
_WINDOW_STEPS: Final = 50

_TOLERANCE: Final = 0.1
"""The failures per success that slow nothing down."""

_TOLERANCE_STEP: Final = 5
_MOST_TOLERANCE: Final = 2.5
_TOLERANCE_DECAY: Final = 0.998
_BURST: Final = 12
"""Failures may exceed the tolerance by what it allows for this many successes."""

_FUTILE: Final = 6.0
"""Cuts are undone once they have lowered the throughput by this factor."""


class Pace:
    """Spaces out requests.

    Attributes:
        interval_s: 0 at full speed.

    """

    def __init__(self, longest_s: float) -> None:
        self._longest_s = longest_s
        self.interval_s = self._cut_to_s = self._due_at = 0.0
        self._cut_at = self._failed_at = -math.inf
        self._failures = 0  # since _failed_at
        self._recent: deque[tuple[float, int]] = deque(maxlen=_SAMPLES)
        self._window = 0
        self._steps = 0.0  # successes since the cut, or seconds at a slow pace
        self._caution = 1.0  # slows the growth once a limit has been met repeatedly
        self._excess = 0.0  # failures beyond the tolerance
        self._tolerance = _TOLERANCE
        self._slowdown = 1.0  # the factor by which cuts have lowered the throughput

    def opens_at(self, in_flight: int) -> float:
        """Return the earliest time for the next request.

        Beyond the concurrency that has been succeeding, it waits for another request to
        end. The wait is short, since that one may hang.
        """
        is_full = self._steps < _WINDOW_STEPS and in_flight >= self._window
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
        # Only a later request shows for how long the destination was closed.
        if started_at >= self._failed_at:
            self._excess, self._failures = self._excess + self._failures, 0
        elif self._failures:
            return
        self._tolerance = max(self._tolerance * _TOLERANCE_DECAY, _TOLERANCE)
        self._excess = max(self._excess - self._tolerance, 0.0)
        if self._excess > _BURST * self._tolerance:
            self._cut(now)
        elif self.interval_s > _SHORTEST_S:
            step = self._step()
            self._steps += step
            self.interval_s /= min(1 + _GROWTH * self._steps**2, _MOST_GROWTH) ** step
        else:
            self.interval_s = self._cut_to_s = 0.0
            self._slowdown = self._caution = 1.0

    def _step(self) -> float:
        """Return how many steps of growth a success is worth."""
        has_no_limit = self._caution == 1 and len(self._recent) > _STABLE_SAMPLES
        is_searching = has_no_limit and self._cut_to_s < 1
        per_s = _SEARCH_STEPS_PER_S if is_searching else 1
        return max(1.0, self.interval_s * per_s) / self._caution

    def _cut(self, now: float) -> None:
        measured_s, longest_s = _gaps([at for at, _ in self._recent])
        least_s = max(self.interval_s * _LEAST_CUT, _TIMER_S)
        most_s = max(self._cut_to_s * _MOST_CUT, _FIRST_CUT_S)
        is_binding = measured_s < 2 * most_s
        if self._caution == 1:  # no limit has been found yet, and it may be far below
            most_s = max(most_s, min(8 * self._cut_to_s, measured_s / 2, _SEARCH_S))
        interval_s = max(measured_s, least_s)
        if self.interval_s and longest_s < _BLOCKED_GAPS * measured_s:
            interval_s = math.sqrt(interval_s * least_s)  # the limit is in between
        self.interval_s = min(interval_s, most_s)
        if self._cut_to_s:
            self._compare_cuts(is_binding=is_binding)
        self.interval_s = self._cut_to_s = min(self.interval_s, self._longest_s)
        counts = sorted(count for _, count in [*self._recent][-_STABLE_SAMPLES:])
        # Not the maximum, as refused requests are in flight too; plus some headroom.
        self._window = counts[len(counts) * 4 // 5] * 6 // 5
        self._recent = deque([(now, 1)], _SAMPLES)
        self._cut_at, self._steps, self._excess = now, 0.0, 0.0

    def _compare_cuts(self, *, is_binding: bool) -> None:
        """Probe less if the cuts keep finding a limit, and undo them if they find none.

        Unless the rate ``is_binding``, a cut removes only refusals, not throughput.
        """
        change = self.interval_s / self._cut_to_s
        if len(self._recent) > _STABLE_SAMPLES and change > _STABLE_CHANGE:
            self._caution = min(self._caution * 2, _MOST_CAUTION)
        else:
            self._caution = max(self._caution * 0.8, 1.0)
        if change < 1 or is_binding:
            self._slowdown = max(self._slowdown * change, 1.0)
        if self._slowdown > _FUTILE:
            self._tolerance = min(self._tolerance * _TOLERANCE_STEP, _MOST_TOLERANCE)
            self.interval_s, self._slowdown = self.interval_s / self._slowdown, 1.0


def _gaps(times: list[float]) -> tuple[float, float]:
    """Return the mean and the longest gap between points in time."""
    gaps = [later - earlier for earlier, later in pairwise(sorted(times))] or [math.inf]
    return sum(gaps) / len(gaps), max(gaps)


def next_turn(due_at: float, now: float, interval_s: float) -> float:
    """Return when a request may follow one that starts now, and was due earlier."""
    return (due_at if now - due_at < 2 * _TIMER_S else now) + interval_s
