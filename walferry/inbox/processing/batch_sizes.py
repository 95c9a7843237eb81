"""Chooses how many messages share the next transaction. Does no I/O.

When a batch fails, the messages before the failing one are repeated as a batch, that
one is tried alone, and the rest are batched again. To repeat little, a batch is at most
half as long as the usual distance between two failures.
"""

from typing import Final

# Above one failure in eight, single messages are cheaper than split batches.
_MIN_DISTANCE: Final = 8


class BatchSizes:
    """Call :meth:`next`, and then :meth:`finished` or :meth:`failed`."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._max_distance = max(2 * limit, _MIN_DISTANCE)
        self._distance = self._max_distance  # a moving average
        self._since_failure = 0
        self._before_suspect: int | None = None

    def next(self) -> int:
        """Return the most messages for the next transaction."""
        if self._before_suspect is not None:
            return max(self._before_suspect, 1)
        distance = max(self._distance, self._since_failure)
        return min(distance // 2, self.limit) if distance >= _MIN_DISTANCE else 1

    def failed(self, index: int) -> None:
        """Take in that a batch was rolled back, at the message with this index."""
        self._before_suspect = index

    def finished(self, count: int, *, has_failed: bool = False) -> None:
        """Take in a batch that was committed, or a single message."""
        self._since_failure = min(self._since_failure + count, self._max_distance)
        if has_failed or self._before_suspect == 0:
            self._distance = (self._distance + self._since_failure) // 2
            self._since_failure, self._before_suspect = 0, None
        elif self._before_suspect is not None:
            self._before_suspect = max(self._before_suspect - count, 0)
