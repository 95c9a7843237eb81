"""Decides from successive rounds whether the pruning of a table has stalled."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from cdc.retention.result import TablePruned

_GROWING_ROUNDS: Final = 3
"""Kept rows are piling up once their number has grown in this many rounds.

A few parked or unproven rows stay while later ones are deleted, which is no stall.
"""


class Stall:
    """Tracks since when, and why, the old rows of one table have not been deleted.

    Attributes:
        since_s: the time of the first round that stalled; None while pruning works.

    """

    def __init__(self) -> None:
        self.since_s: float | None = None
        self.reason = self.remedy = ""
        self._kept: int | None = None
        self._growing_rounds = 0

    def failed(self, reason: str, remedy: str, now_s: float) -> None:
        """Record a round that could not do its work."""
        self.reason, self.remedy = reason, remedy
        if self.since_s is None:
            self.since_s = now_s

    def finished(self, done: TablePruned, now_s: float) -> None:
        """Record a round that ran to its end."""
        before, self._kept = self._kept, done.kept
        has_deleted = bool(done.deleted or done.dropped)
        if has_deleted or before is None or done.kept < before:
            self._growing_rounds = 0
        elif done.kept > before:
            self._growing_rounds += 1
        is_waiting = done.unacknowledged and not has_deleted
        if is_waiting or self._growing_rounds >= _GROWING_ROUNDS:
            self.failed(*done.obstacle(), now_s)
        else:
            self.since_s = None
