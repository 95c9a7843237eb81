"""Compares two counts of the outbox rows by ``txid``. Does no I/O.

Once polling has passed a ``txid``, the number of rows that have it can only fall. If it
rises, rows were copied in. Unlike their ``xmin``, this evidence survives an UPDATE or a
table rewrite.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

from cdc.position.record import FoundCopies

if TYPE_CHECKING:
    from collections.abc import Iterable

    from cdc.position.record import Census

MAX_BUCKETS: Final = 32
"""Keeps the position small."""


class Histogram:
    """Row counts by ``txid >> shift``. The buckets widen as txids are added."""

    def __init__(self) -> None:
        self.shift = 0
        self.buckets = Counter[int]()

    def add(self, txid: int, rows: int) -> None:
        """Count rows of one transaction."""
        self.buckets[txid >> self.shift] += rows
        while len(self.buckets) > MAX_BUCKETS:
            self.buckets = _widened(self.buckets.items(), 1)
            self.shift += 1


def copied_between(before: Census, after: Census) -> tuple[int, FoundCopies | None]:
    """Return a lower bound of the new rows that no poll selected, and their txids.

    Both censuses must count their polled events up to the same poll.
    """
    shift = max(before.shift, after.shift)
    expected = _widened(before.buckets, shift - before.shift)
    present = _widened(after.buckets, shift - after.shift)
    # Polled events can be in any bucket from this one on, so those are compared as one.
    open_bucket = before.settled >> shift
    growth = {one: present[one] - expected[one] for one in {*present, *expected}}
    recent = sum(rows for one, rows in growth.items() if one >= open_bucket)
    recent = max(0, recent - (before.polled - after.polled))
    grown = [one for one in growth if growth[one] > 0 and (recent or one < open_bucket)]
    if not grown:
        return 0, None
    rows = recent + sum(growth[one] for one in grown if one < open_bucket)
    first, end = min(grown) << shift, (max(grown) + 1) << shift
    return rows, FoundCopies(first, end, before.xmin)


def has_shrunk(before: Census, after: Census) -> bool:
    """Return whether rows were deleted between two censuses."""
    return _total(after) < _total(before)


def joined(one: FoundCopies | None, other: FoundCopies | None) -> FoundCopies | None:
    """Return limits that include the rows of both findings."""
    if one is None or other is None:
        return one or other
    return FoundCopies(
        min(one.first, other.first),
        max(one.end, other.end),
        min(one.since, other.since),
    )


def _total(census: Census) -> int:
    return census.polled + sum(rows for _, rows in census.buckets)


def _widened(buckets: Iterable[tuple[int, int]], bits: int) -> Counter[int]:
    wide = Counter[int]()
    for bucket, rows in buckets:
        wide[bucket >> bits] += rows
    return wide
