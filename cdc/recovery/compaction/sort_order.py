"""Tells whether a copied ``txid`` or ``seq`` may have put a key's rows out of order.

Recovery sorts rows by the last ``seq`` of their ``txid``, and takes the last row of a
key for its newest. A row that borrows a ``txid`` upsets that in two ways:

* With a new ``seq``, it moves all rows of that transaction behind later ones.
* With an old ``seq``, it sorts before rows that were inserted earlier.

A savepoint or an UPDATE can leave the same traces. So a transaction's last insert is
only known to lie in a range. Two rows of a key are in doubt if their ranges overlap.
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


def is_order_uncertain(one: SortKeys, other: SortKeys) -> bool:
    """Return whether the order of two rows depends on rows that may be copies."""
    (highest, lowest), (other_highest, other_lowest) = one, other
    if highest[0] == other_highest[0]:  # one transaction, which is ordered by seq
        return (highest < other_highest) != (lowest < other_lowest)
    return lowest < other_highest and other_lowest < highest


def looks_older(row: Insert, other: Insert, timestamp_ms: int) -> bool:
    """Return whether a row's seq and time both place it before another.

    The other's transaction may have begun first and then waited for the key's lock. So
    its streamed record's ``timestamp_ms`` is a better limit than its creation time.
    """
    if row.seq >= other.seq or not row.created_ms:
        return False
    sorts_first = row.xid == other.xid or row.last_seq < other.last_own_seq
    return row.created_ms <= max(timestamp_ms, other.created_ms if sorts_first else 0)


def may_precede(row: Insert, other: Insert, timestamp_ms: int) -> bool:
    """Return whether a row may have committed before one with a lower seq.

    That takes a later insert by the other's transaction. ``timestamp_ms`` is that of
    the other's streamed record, or 0.
    """
    if (
        row.xid == other.xid
        or row.last_own_seq > other.last_seq
        or row.seq <= other.seq
    ):
        return False
    return not _is_dated_after_commit(row, other, timestamp_ms)


def may_follow(
    row: Insert, other: Insert, *, is_passed: bool, committed_ms: int = 0
) -> bool:
    """Return whether a row may be newer than one with a higher seq.

    A later time alone does not show that, because transactions overlap. The row must be
    dated after the other's commit, or else be a possible copy that has a twin or whose
    transaction the relay has published (``is_passed``).
    """
    if row.seq >= other.seq or not 0 < other.created_ms < row.created_ms:
        return False
    if _is_dated_after_commit(row, other, committed_ms):
        return True
    if not row.may_be_copy:
        return False
    if row.has_twin or not is_passed:
        return row.has_twin
    if committed_ms:
        return row.created_ms > committed_ms
    return row.written_by > other.written_by


def _is_dated_after_commit(row: Insert, other: Insert, timestamp_ms: int) -> bool:
    # A record's timestamp is a commit time only if it is not its row's creation time.
    return 0 < other.created_ms < timestamp_ms < row.created_ms
