"""Records where each ATTACH PARTITION ended, which bounds the rows that it brought.

The catalog names the transaction that attached a table, but not when that committed.
Until then, newer transactions and its own savepoints may have written to the table,
unseen by the relay. So the relay records the next transaction id at the moment when it
first sees the partition. Rows from there on were written after the ATTACH.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from cdc.position.record import Attachment

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from cdc.position.record import Position


class PartitionTrees(NamedTuple):
    """The partitioned outbox tables, as one snapshot sees them.

    Attributes:
        xmin: every transaction below this one had ended.
        xmax: no transaction from this one on had ended.
        added_by: for each table's oid, the transactions that added its partitions.
        attached_by: those of them that appear to have attached an existing table.

    """

    xmin: int
    xmax: int
    added_by: Mapping[int, Collection[int]]
    attached_by: Collection[int]


def with_attachments(position: Position, trees: PartitionTrees | None) -> Position:
    """Return a position that lists exactly the attachments that may have left a gap.

    ``trees`` is None if no outbox table is partitioned.
    """
    if trees is None:
        return position
    # A transaction that is still open may yet attach a partition.
    covered = tuple(
        one._replace(since=min(one.since, trees.xmin))
        if one.table in trees.added_by
        else one
        for one in position.coverage.covered
    )
    # A record outlasts the catalog's evidence, which a crash can erase.
    attached = {*trees.attached_by, *position.coverage.attachment_ends}
    xids = {
        xid
        for one in covered
        for xid in trees.added_by.get(one.table, ())
        if xid >= one.since and xid in attached
    }
    attachments = tuple(
        Attachment(xid, attachment_end(position, xid, trees.xmax))
        for xid in sorted(xids)
    )
    return position.with_coverage(covered=covered, attachments=attachments)


def attachment_end(position: Position, xid: int, xmax: int) -> int:
    """Return an xid above those of all rows that a transaction's ATTACH brought along.

    ``xmax`` is that of a snapshot in which the transaction has committed.
    """
    coverage = position.coverage
    if coverage.attachments is None and xid < (coverage.horizon or 0):
        # An earlier release has passed it. Only its own xid separates the rows that it
        # brought from all those that have been published since.
        return xid + 1
    return coverage.attachment_ends.get(xid, xmax)
