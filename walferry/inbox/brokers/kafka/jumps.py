"""Remembers where a consumer has jumped over offsets. Does no I/O.

If retention passes a consumer, its client goes on at the oldest record, in silence. But
it also jumps over transaction markers and compacted records, so only the partition's
first offset tells whether a jump has lost anything.

Where offsets often have gaps, ``run()`` checks once a second, and can apply that
second's events before it stops. Once Kafka has also dropped the group's offsets, the
group looks new, and only its bookmarks show the loss.
"""

from collections.abc import Collection
from math import inf
from typing import Final, NamedTuple

Partition = tuple[str, int]

UNKNOWN: Final = -1
# A compacted topic jumps at nearly every record.
_CHECK_EVERY_S: Final = 1.0


class Jump(NamedTuple):
    """The offsets from ``start`` to before ``end`` were not read by this consumer.

    Before a partition's first record, ``start`` is ``UNKNOWN``.
    """

    start: int
    end: int


class Jumps:
    """The unchecked jumps; those of one partition are merged."""

    def __init__(self) -> None:
        self._next: dict[Partition, int] = {}
        self._check_at: dict[Partition, float] = {}
        self.unchecked: dict[Partition, Jump] = {}

    def note_record(self, partition: Partition, offset: int) -> None:
        self.note_position(partition, offset)
        self._next[partition] = offset + 1

    def note_position(self, partition: Partition, offset: int) -> None:
        if offset > (expected := self._next.get(partition, UNKNOWN)):
            start, _ = self.unchecked.get(partition, (expected, offset))
            self.unchecked[partition] = Jump(start, offset)
            self._next[partition] = offset

    def due(self, now: float) -> list[Partition]:
        return [one for one in self.unchecked if now >= self._check_at.get(one, -inf)]

    def postpone(self, partitions: Collection[Partition], now: float) -> None:
        """Leave these partitions' jumps, present or next, unchecked for a moment."""
        self._check_at |= dict.fromkeys(partitions, now + _CHECK_EVERY_S)

    def clear(self, partition: Partition, checked: Jump) -> None:
        """Forget a harmless jump, but none that has happened during its check."""
        _, end = self.unchecked.pop(partition)
        if end > checked.end:
            self.unchecked[partition] = Jump(checked.end, end)

    def forget(self, partition: Partition) -> None:
        """Start afresh, because the partition has gone to another consumer, or back."""
        self.unchecked.pop(partition, None)
        self._next.pop(partition, None)
