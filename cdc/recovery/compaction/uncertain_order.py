"""Tells whether a copied ``txid`` or ``seq`` may have put a key's rows out of order.

Recovery sorts rows by the highest ``seq`` among the rows with their ``txid``, and
takes the last row of a key for its newest. A row that was inserted with the ``txid``
of an older transaction upsets that in two ways:

* With a new ``seq``, it moves all rows of that transaction behind later ones.
* With an old ``seq``, it sorts before rows that were inserted earlier.

A row from a savepoint, or an updated row, can look the same. So the ``seq`` of a
transaction's last insert is only known to lie in a range. The order of two rows of a
key is uncertain if their transactions' ranges overlap.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeAlias

if TYPE_CHECKING:
    from cdc.table.snapshot.inserts import Insert


SortKeys: TypeAlias = list[list[int]]
"""The highest and the lowest sort key that a row can have; see :func:`sort_keys`."""


def sort_keys(row: Insert) -> SortKeys:
    """Return the highest and the lowest sort key that a row can have.

    A sort key is ``[highest seq in the row's transaction, the row's own seq]``. The
    first value can be uncertain, because a later row may have copied the transaction's
    ``txid``. The highest key counts such suspected copies as part of the transaction.
    The lowest key ignores them.
    """
    return [[row.last_seq, row.seq], [row.last_own_seq, row.seq]]


def is_order_uncertain(one: SortKeys, other: SortKeys) -> bool:
    """Return whether it is impossible to tell which of two outbox rows is newer.

    A row's sort key is known only as a range if ``txid`` values may have been copied
    between rows. Each argument is the range of one row, from :func:`sort_keys`.
    """
    (highest, lowest), (other_highest, other_lowest) = one, other
    if highest[0] == other_highest[0]:  # one transaction, which is ordered by seq
        return (highest < other_highest) != (lowest < other_lowest)
    return lowest < other_highest and other_lowest < highest


def is_doubted_by_restart(row: Insert, last: Insert, committed_ms: int) -> bool:
    """Return whether a restart of the ``seq`` sequence leaves two rows' order unclear.

    After such a restart, rows are sorted by ``txid``. That order is wrong if the
    transaction with the lower ``txid`` committed last. One sign of this is that the row
    with the lower ``txid`` has the higher ``seq``. Another sign is that only that row
    got its ``seq`` after the restart.

    Both rows have the same key. ``last`` is the row whose event is the key's latest
    Kafka record. ``committed_ms`` is the timestamp of that record, or 0 if the record
    did not come from the change stream.
    """
    if not (row.drawn and last.drawn) or row.xid == last.xid:
        return False
    first, second = (row, last) if row.seq < last.seq else (last, row)
    if first is last and _is_dated_after_commit(row, last, committed_ms):
        return False
    if first.is_inherited != second.is_inherited:
        return bool(second.is_inherited)
    return first.drawn >= second.drawn or first.is_low > second.is_low


def looks_older(row: Insert, other: Insert, timestamp_ms: int) -> bool:
    """Return whether a row's ``seq`` and timestamp both place it before ``other``.

    ``timestamp_ms`` is the timestamp of the Kafka record for ``other``, or 0 if
    ``other`` was not streamed.

    The creation time of ``row`` is compared with that timestamp, because the creation
    time of ``other`` can be misleadingly early. The transaction of ``other`` may have
    begun first, but then waited for a lock and committed last.
    """
    if row.seq >= other.seq or not row.created_ms:
        return False
    sorts_first = row.xid == other.xid or row.last_seq < other.last_own_seq
    return row.created_ms <= max(timestamp_ms, other.created_ms if sorts_first else 0)


def may_precede(row: Insert, other: Insert, timestamp_ms: int) -> bool:
    """Return whether ``row`` may have committed before ``other`` despite a higher seq.

    Transactions are ordered by their highest ``seq``. For example, a row with ``seq`` 2
    may precede a row with ``seq`` 1 whose transaction went on to insert ``seq`` 3.

    ``timestamp_ms`` is the timestamp of the Kafka record for ``other``, or 0 if
    ``other`` was not streamed.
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
    """Return whether ``row`` may be newer than ``other``, although its seq is lower.

    ``row`` must have the later creation time. That alone is not enough, because
    transactions overlap. Either ``row`` was also created after ``other`` committed, or
    ``row`` seems to have copied its ``txid`` from an older row.

    A ``txid`` seems copied if it differs from the row's ``xmin`` and there is a second
    sign. One such sign is another row with the same ``txid`` and ``seq``. The other is
    ``is_passed``: the relay has already published the transaction with that ``txid``.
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
