"""Spaces out a topic's requests to match a busy destination. No I/O.

A rate limiter answers 503, and so does a receiver with one tenant's database down.
Slowing down helps only with the first. So refusals lower the rate only when a refused
event gets through soon afterwards, which that tenant's events never do.

The rate settles at a little more than one refusal per delivery. Aiming at none would
slow the topic to a crawl whenever one of two replicas refuses everything.
"""

from __future__ import annotations

from typing import Final

LONGEST_INTERVAL_S: Final = 0.125
"""Also the interval of a topic that is down."""

BRIEF_BACKOFF_S: Final = 1.0
"""A key counts as just refused until its backoff has grown to this."""

_RESTING_S: Final = 0.0002
_SHORTEST_S: Final = 0.001
"""Shorter intervals are not enforced, so occasional refusals cost nothing."""

_AFTER_OUTAGE_S: Final = 0.05
_REFUSALS_PER_DELIVERY: Final = 1.2
_MOST_REFUSALS: Final = 16
_STEP: Final = 1.08
_SPEED_UP: Final = 0.8

_FIRST_BACKOFF_S: Final = 0.01
_LIMITED_BACKOFF_FACTOR: Final = 1.3


class Pace:
    """Adapts the interval between a topic's requests to how busy the destination is.

    Attributes:
        interval_s: 0 while the topic is sent at full speed.

    """

    __slots__ = ("_exact_s", "_is_limited", "_refusals", "interval_s")

    def __init__(self) -> None:
        self._exact_s = _RESTING_S
        self._refusals = 0  # since the last delivery
        self._is_limited = False
        self.interval_s = 0.0

    def refused(self, *, is_down: bool) -> None:
        """Note that the destination was too busy for a request.

        ``is_down`` means that the whole topic is unavailable. In that case sending
        resumes slowly, because a burst of requests would be refused again.
        """
        self._refusals = min(self._refusals + 1, _MOST_REFUSALS)
        if is_down:
            self._refusals, self._is_limited = 0, False
            self._set(max(self._exact_s, _AFTER_OUTAGE_S))

    def delivered(self, *, was_just_refused: bool) -> None:
        """Adjust the interval between requests after a successful delivery.

        Normally the interval shrinks, so that sending speeds up.

        Pass ``was_just_refused`` if the destination refused this same event a moment
        ago, which suggests a rate limiter. The interval then grows if at least two
        requests were refused since the previous delivery.
        """
        if was_just_refused:
            excess = self._refusals - _REFUSALS_PER_DELIVERY
            self._set(self._exact_s * _STEP**excess)
        elif self._exact_s > _RESTING_S:
            self._set(self._exact_s * _SPEED_UP)
        self._refusals, self._is_limited = 0, was_just_refused

    def backoff_after(self, previous_s: float, keys: int) -> float:
        """Return how long to wait before resending an event to a busy destination.

        ``previous_s`` is the event's previous wait, or 0. The wait normally doubles
        each time. It grows more slowly if the destination seems to have a rate limiter,
        so that an unlucky event does not fall far behind the others.

        ``keys`` is the number of distinct keys among the topic's queued events. Each
        key backs off separately. With few keys, long waits would leave the destination
        idle, so the maximum wait is shorter.
        """
        factor = _LIMITED_BACKOFF_FACTOR if self._is_limited and self.interval_s else 2
        # Even if jitter halves it, each key gets a turn at the slowest pace.
        longest_s = max(BRIEF_BACKOFF_S, 2 * keys * LONGEST_INTERVAL_S)
        return min(max(factor * previous_s, _FIRST_BACKOFF_S), longest_s)

    def _set(self, seconds: float) -> None:
        self._exact_s = min(max(seconds, _RESTING_S), LONGEST_INTERVAL_S)
        self.interval_s = self._exact_s if self._exact_s >= _SHORTEST_S else 0.0
