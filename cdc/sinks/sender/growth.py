"""Decides how quickly a sender regains speed after a cut. No I/O.

As in TCP's CUBIC, the rate grows slowly at first, to stay near the limit, and ever
faster while nothing fails. Each attempt to exceed a limit costs refused requests, so
growth is slower once the same limit has been met repeatedly.
"""

from __future__ import annotations

from typing import Final

_GROWTH: Final = 2e-5
"""The rate regains 20 % in 30 steps, and doubles in 50."""

_MOST_PER_STEP: Final = 1.1
_MOST_CAUTION: Final = 4.0
_CAUTION_DECAY: Final = 0.8

_HURRIED_STEPS_PER_S: Final = 10


class Growth:
    """Counts steps since the last cut: successes, or seconds if those are rarer."""

    def __init__(self) -> None:
        self.steps = 0.0
        self._caution = 1.0

    @property
    def knows_limit(self) -> bool:
        """Whether recent cuts have agreed on a limit."""
        return self._caution > 1

    def step(self, interval_s: float, *, is_hurried: bool) -> float:
        """Count a success at this interval; return the factor by which to speed up."""
        per_s = _HURRIED_STEPS_PER_S if is_hurried else 1
        steps = max(1.0, interval_s * per_s) / self._caution
        self.steps += steps
        return float(min(1 + _GROWTH * self.steps**2, _MOST_PER_STEP) ** steps)

    def review(self, *, is_same_limit: bool) -> None:
        """Note whether a cut has confirmed the one before it."""
        if is_same_limit:
            self._caution = min(self._caution * 2, _MOST_CAUTION)
        else:
            self._caution = max(self._caution * _CAUTION_DECAY, 1.0)

    def forget_limit(self) -> None:
        """Note that the sender is back at full speed."""
        self._caution = 1.0
