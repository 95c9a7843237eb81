"""Decides how many failures a sender accepts before it slows down. No I/O.

Slowing down ends the failures of an overloaded destination. A broken replica, however,
fails its share of the requests at any rate, and would slow them to a halt. So if cuts
only lower the throughput, they are undone, and more failures are tolerated for a while.
"""

from __future__ import annotations

from typing import Final

_LEAST: Final = 0.1
_MOST: Final = 2.5
"""The range of the tolerance, in failures per success."""

_STEP: Final = 5
_DECAY: Final = 0.998
_BURST: Final = 12
"""Failures may exceed the tolerance by what it allows for this many successes."""

_FUTILE: Final = 6.0
"""Cuts are undone once they have lowered the throughput by this factor."""


class Tolerance:
    """A leaky bucket of failures, which each success drains a little.

    Attributes:
        slowdown: the factor by which cuts have lowered the throughput.

    """

    def __init__(self) -> None:
        self._per_success = _LEAST
        self._excess = 0.0
        self.slowdown = 1.0

    def is_exceeded(self, failures: int) -> bool:
        """Count a success and the failures before it; return whether to slow down."""
        self._per_success = max(self._per_success * _DECAY, _LEAST)
        self._excess = max(self._excess + failures - self._per_success, 0.0)
        if self._excess <= _BURST * self._per_success:
            return False
        self._excess = 0.0
        return True

    def review(self, factor: float) -> float:
        """Note that a cut has divided the throughput by ``factor``.

        Returns the factor by which to speed up again: 1, unless the cuts are futile.
        """
        self.slowdown = max(self.slowdown * factor, 1.0)
        if self.slowdown <= _FUTILE:
            return 1.0
        self._per_success = min(self._per_success * _STEP, _MOST)
        undone, self.slowdown = self.slowdown, 1.0
        return undone
