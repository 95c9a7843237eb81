"""Tells whether a copied ``txid`` or ``seq`` may have put a key's rows out of order.

Recovery sorts rows by the last ``seq`` of their ``txid``, and takes the last row of a
key for its newest. A row that borrows a ``txid`` upsets that in two ways:

* With a new ``seq``, it moves all rows of that transaction behind later ones.
* With an old ``seq``, it sorts before rows that were inserted earlier.

A savepoint or an UPDATE can leave the same traces, so neither order is proven. Only the
keys for which the two differ are in doubt.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeAlias

if TYPE_CHECKING:
    from cdc.table.snapshot.inserts import Insert

SortKeys: TypeAlias = list[list[int]]
"""Where a row is sorted, with and without the rows that may be copies."""


def sort_keys(row: Insert) -> SortKeys:
    """Return a row's two sort keys."""
    return [[row.last_seq, row.seq], [row.last_own_seq, row.seq]]


def orders_differ(one: SortKeys, other: SortKeys) -> bool:
    """Return whether the order of two rows depends on rows that may be copies."""
    return (one[0] < other[0]) != (one[1] < other[1])


def may_follow(
    row: Insert, other: Insert, *, is_passed: bool, committed_ms: int = 0
) -> bool:
    """Return whether a row may be a copy that is newer than one with a higher seq.

    The rows of overlapping transactions can look like that too. So unless the row has a
    twin, the relay must have published its transaction (``is_passed``). It must also be
    dated after the other's commit or, if that time is unknown, have the later ``xmin``.
    """
    is_dated_later = 0 < other.created_ms < row.created_ms
    if not (row.may_be_copy and row.seq < other.seq and is_dated_later):
        return False
    if row.has_twin or not is_passed:
        return row.has_twin
    if committed_ms:
        return row.created_ms > committed_ms
    return row.written_by > other.written_by
