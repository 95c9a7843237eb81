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
from typing import Final

_TIMER_S: Final = 0.001
"""A timer can be this late, for which the next request may make up."""

_SHORTEST_S: Final = 0.0001
_FIRST_CUT_S: Final = 0.05
_LEAST_CUT: Final = 1.1
_MOST_CUT: Final = 2.0
"""The throughput during an outage says nothing about capacity, so a cut is bounded."""

_SAMPLES: Final = 16
_GROWTH: Final = 2e-5
"""The rate regains 20 % in 30 steps, and doubles in 50."""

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
        cut_at: when the rate was last lowered. Failures of older requests are stale.

    """

    def __init__(self, longest_s: float) -> None:
        self._longest_s = longest_s
        self.interval_s = self._cut_to_s = self._due_at = 0.0
        self.cut_at = -math.inf
        self._recent: deque[tuple[float, int]] = deque(maxlen=_SAMPLES)
        self._window = 0
        self._steps = 0.0  # successes since the cut, or seconds at a slow pace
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
        self._due_at = next_turn(self._due_at, now, self.interval_s)

    def succeeded(self, now: float, failures: int, in_flight: int) -> None:
        """Adjust to a success that follows ``failures`` failed requests."""
        self._recent.append((now, in_flight))
        self._tolerance = max(self._tolerance * _TOLERANCE_DECAY, _TOLERANCE)
        self._excess = max(self._excess + failures - self._tolerance, 0.0)
        if self._excess > _BURST * self._tolerance:
            self._cut(now, failures)
        elif self.interval_s > _SHORTEST_S:
            step = max(1.0, self.interval_s)
            self._steps += step
            self.interval_s /= min(1 + _GROWTH * self._steps**2, _MOST_GROWTH) ** step
        else:
            self.interval_s, self._cut_to_s, self._slowdown = 0.0, 0.0, 1.0

    def _cut(self, now: float, failures: int) -> None:
        recent = self._recent
        measured_s = (now - recent[0][0]) / max(len(recent) - 1, 1)
        least_s = max(self.interval_s * _LEAST_CUT, _TIMER_S)
        most_s = max(self._cut_to_s * _MOST_CUT, _FIRST_CUT_S)
        interval_s = min(max(measured_s, least_s), most_s)
        change = interval_s / (self._cut_to_s or interval_s)
        # While most requests are refused, a cut only removes refusals.
        if change < 1 or (failures <= 2 and measured_s < 2 * most_s):
            self._slowdown = max(self._slowdown * change, 1.0)
        if self._slowdown > _FUTILE:
            self._tolerance = min(self._tolerance * _TOLERANCE_STEP, _MOST_TOLERANCE)
            interval_s, self._slowdown = interval_s / self._slowdown, 1.0
        self.interval_s = self._cut_to_s = min(interval_s, self._longest_s)
        self._window = sorted(count for _, count in recent)[len(recent) * 3 // 4]
        self._recent = deque([recent[-1]], _SAMPLES)
        self.cut_at, self._steps, self._excess = now, 0.0, 0.0


def next_turn(due_at: float, now: float, interval_s: float) -> float:
    """Return when a request may follow one that starts now, and was due earlier."""
    return (due_at if now - due_at < 2 * _TIMER_S else now) + interval_s
