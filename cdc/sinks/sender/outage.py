"""Backs off while a topic's requests fail in a row. No I/O.

The cause may be an outage, or a limiter that counts refused requests and so stays
closed until they become rare. Either way, the topic is only probed until one succeeds.
"""

from __future__ import annotations

import math
from typing import Final

OUTAGE_KEYS: Final = 10
"""A topic is down once this many new events have failed with no success since."""

_FIRST_PAUSE_S: Final = 0.05
_PAUSE_SHARE: Final = 0.7
"""The pause between two probes, as a share of how long they have been failing."""

_FIRST_SWEEP_S: Final = 150.0
"""A limit per minute has lapsed by now, so the probes may just have hit stuck events.

A sweep then looks for others among them. It is repeated whenever the time has doubled.
"""

_SWEEP_PROBES: Final = 300
_SWEEP_PAUSE_S: Final = 0.1
_SWEEP_SHARE: Final = 0.2
"""Behind a limiter the probes take longer, but at most this share of the time."""


class Streak:
    """Counts consecutive failures, and spaces out requests once there are too many.

    Attributes:
        failures: the failures since the last success.
        opens_at: the earliest time for the next request.

    """

    __slots__ = ("_down_at", "_longest_s", "_sweep", "_swept_s", "failures", "opens_at")

    def __init__(self, longest_pause_s: float) -> None:
        self._longest_s = longest_pause_s
        self.failures, self.opens_at, self._sweep = 0, 0.0, 0
        self._down_at, self._swept_s = math.inf, -math.inf

    @property
    def is_down(self) -> bool:
        """Whether requests are only sent as probes."""
        return self._down_at < math.inf

    def failed(self, now: float, limit: int) -> None:
        """Count a failure, and begin to back off if there are ``limit`` of them."""
        self.failures += 1
        if self.failures >= limit and not self.is_down:
            self._down_at = now
            self.requested(now)

    def requested(self, now: float) -> None:
        """Note the start of a request."""
        if self.is_down:
            down_s = now - self._down_at
            if down_s > max(2 * self._swept_s, _FIRST_SWEEP_S):
                self._swept_s, self._sweep = down_s, _SWEEP_PROBES
            pause_s = _FIRST_PAUSE_S + _PAUSE_SHARE * down_s
            if self._sweep and down_s < self._swept_s * (1 + _SWEEP_SHARE):
                self._sweep -= 1
                pause_s = _SWEEP_PAUSE_S
            self.opens_at = now + min(pause_s, self._longest_s)

    def end(self) -> None:
        """Stop backing off."""
        self.failures, self.opens_at, self._down_at = 0, 0.0, math.inf
        self._swept_s, self._sweep = -math.inf, 0
