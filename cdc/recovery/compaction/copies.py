"""Compares a row that may have a copied ``txid`` with the last record of its key.

Recovery takes a row's ``txid`` column for the transaction that inserted it, because an
UPDATE changes its ``xmin``. But ``INSERT ... SELECT *`` gives a new row the ``txid`` of
an old one. Such a *copied row* looks older than it is, so a compacted topic would
wrongly seem to hold a newer value. Here, "row" means an outbox row, and "record" a
message in the topic.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from cdc.position.record.coverage import COPIED
from cdc.table.snapshot.inserts import Insert
from cdc.wal import xids

if TYPE_CHECKING:
    from collections.abc import Collection

    from cdc.outbox import Event
    from cdc.position import Gap
    from cdc.recovery.disk_set import DiskSet
    from cdc.sinks import Record


class Origin(Enum):
    """Why recovery has selected a row, which hints whether its ``txid`` was copied."""

    UNPOLLED = auto()
    """It is in no gap, yet no poll has read it, so its ``txid`` is probably copied."""
    GAP_OF_COPIES = auto()
    """It is in a gap that ``cdc switch slot`` recorded for copied ``txid`` values."""
    DATED_GAP = auto()
    """Its ``txid`` is in a gap with a timestamp limit, and is taken to be its own.

    A slot would have streamed a row with a copied ``txid``, and a polling relay replays
    such rows after those in gaps.
    """
    UNDATED_GAP = auto()
    """Its ``txid`` is in a gap without a timestamp limit; nothing suggests copying."""
    REWRITTEN = auto()
    """It is selected only for its ``xmin``: it is published, or its txid is copied."""
    OTHER = auto()
    """Its ``txid`` is in no gap, but the relay has not passed it."""


_PASSED: Final = Origin.UNPOLLED, Origin.GAP_OF_COPIES, Origin.REWRITTEN
"""The origins of rows whose ``txid`` names a transaction that is already published."""


class Comparison(NamedTuple):
    """How a row whose ``txid`` may be copied relates to its key's last record.

    Attributes:
        has_higher_seq: the row's ``seq`` is higher than that of the record's row; None
            if they are equal, or the record's row has been deleted.
        later_ms: how much later the row's timestamp is than the record's; 0 if that is
            unknown.
        began_earlier: the row's ``xmin`` precedes the record's transaction.
        is_overlapped: the record's transaction may have committed after the row's,
            although the row has the higher ``seq``.
        looks_older: the row's ``seq`` and timestamp both place it before the record.
        copied_by: the row's ``xmin``, which is the inserting transaction if its
            ``txid`` was copied.
        has_successor: the table still has a row with this key and the record's
            ``txid``, whose ``seq`` is at least this row's. Its id may differ from the
            record's.
        has_twin: another row has the same key, ``txid`` and ``seq``, so one of the two
            was copied from the other.

    """

    origin: Origin
    has_higher_seq: bool | None
    later_ms: int
    began_earlier: bool
    is_overlapped: bool
    looks_older: bool
    copied_by: int
    has_successor: bool
    has_twin: bool


class Copies:
    """Compares rows that may have a copied ``txid`` with a compacted topic's records.

    Give it the outbox rows first (:meth:`note_row`), and then the records
    (:meth:`note_last`).

    Args:
        known: a temporary set on disk, for the rows and records.
        gaps: the xid ranges whose rows may be unpublished.
        horizon: the xid from which a resnapshot selects rows, if any.
        selects_gaps: whether rows are selected for being in a gap.
        selects_unpolled: whether rows are selected for lacking a receipt, the proof
            that a poll has read them.

    """

    def __init__(
        self,
        known: DiskSet,
        gaps: Collection[Gap],
        *,
        horizon: int | None = None,
        selects_gaps: bool = False,
        selects_unpolled: bool = False,
    ) -> None:
        self._known = known
        self._gaps = gaps
        self._horizon = horizon or 0
        self._selects_gaps = selects_gaps
        self._selects_unpolled = selects_unpolled
        self._has_rows = False

    def note_row(self, row: Insert) -> None:
        """Remember a row whose ``txid`` may be copied, or another row of its key."""
        known = self._known
        self._has_rows = True
        keys = self._keys_by_table(row.event_id) | {row.table: row.key_hash}
        known.put(("keys", row.event_id), [*keys.items()])
        known.put(("row", row.key_hash, row.event_id), [*row])
        if row.may_be_copy:
            known.put(("copy", row.table, row.event_id, row.xid), [*row])
        highest = "seq", row.key_hash, xids.truncated(row.xid)
        known.set(highest, max(row.seq, known.count(highest)))
        known.add([("twins", row.key_hash, row.xid, row.seq)])

    def note_last(self, topic: str, last: Record | Event, xid: int = 0) -> None:
        """Remember a key's latest record; ``xid`` is 0 unless it was streamed."""
        if not self._has_rows:
            return
        facts = [last.event_id, xid, last.timestamp_ms]
        self._known.put(("record", topic, last.key), facts)
        # A record does not name its table, so it counts for each that has its id.
        for row in self._rows_by_table(last.event_id).values():
            newest = "newest", row.key_hash, topic, last.key
            before = self._known.get(newest) or sort_keys(row)
            self._known.put(newest, [*map(max, before, sort_keys(row))])

    def may_misplace(self, table: str, event: Event) -> bool:
        """Return whether a copied ``txid`` or a restart may have misplaced this row.

        The order in question is that between the row and the rows of its key that are
        already published.
        """
        if not self._has_rows:
            return False
        row = self._rows_by_table(event.event_id).get(table)
        return row is not None and self._is_in_doubt(row, event)

    def compare(self, table: str, event: Event, xid: int) -> Comparison | None:
        """Compare a row whose ``txid`` is ``xid`` with the last record of its key.

        Returns None if the ``txid`` cannot have been copied, if the key has no record,
        or if its last record has this row's id.
        """
        known = self._known
        row = self._has_rows and self._row("copy", table, event.event_id, xid)
        if not row or not (record := known.get(("record", event.topic, event.key))):
            return None
        last_id, last_xid, record_ms = record
        if last_id == event.event_id:
            return None
        last = self._row("row", row.key_hash, last_id)
        last_ms = last.created_ms if last else record_ms
        streamed_ms = record_ms if last_xid else 0
        return Comparison(
            self._origin(row),
            has_higher_seq=row.seq > last.seq if last and row.seq != last.seq else None,
            later_ms=row.created_ms - last_ms if last_ms > 0 else 0,
            began_earlier=bool(last_xid) and xids.precedes(row.written_by, last_xid),
            is_overlapped=bool(last and may_precede(row, last, streamed_ms)),
            looks_older=bool(last and looks_older(row, last, streamed_ms)),
            copied_by=row.written_by,
            has_successor=known.count(("seq", row.key_hash, last_xid)) >= row.seq,
            has_twin=known.count(("twins", row.key_hash, xid, row.seq)) > 1,
        )

    def _is_in_doubt(self, row: Insert, event: Event) -> bool:
        key = event.topic, event.key
        if not (newest := self._known.get(("newest", row.key_hash, *key))):
            return False
        if is_order_uncertain(sort_keys(row), newest):
            return True
        last_id, last_xid, record_ms = self._known.get(("record", *key))
        if (last := self._row("row", row.key_hash, last_id)) is None:
            return False
        committed_ms = record_ms if last_xid else 0
        if is_doubted_by_restart(row, last, committed_ms):
            return True
        return may_follow(
            row, last, is_passed=self._is_passed(row), committed_ms=committed_ms
        ) or may_follow(last, row, is_passed=self._is_passed(last))

    def _keys_by_table(self, event_id: str) -> dict[str, int]:
        return dict(self._known.get(("keys", event_id)))

    def _rows_by_table(self, event_id: str) -> dict[str, Insert]:
        return {
            table: Insert._make(self._known.get(("row", key_hash, event_id)))
            for table, key_hash in self._keys_by_table(event_id).items()
        }

    def _row(self, *member: str | int) -> Insert | None:
        noted = self._known.get(member)
        return Insert._make(noted) if noted else None

    def _is_passed(self, row: Insert) -> bool:
        return self._origin(row) in _PASSED

    def _origin(self, row: Insert) -> Origin:
        gaps = [one for one in self._gaps if one.first <= row.xid < one.end]
        if any(one.latest == COPIED for one in gaps):
            return Origin.GAP_OF_COPIES
        if any(one.latest for one in gaps):
            return Origin.DATED_GAP
        if self._selects_unpolled and not row.is_in_gap:
            return Origin.UNPOLLED
        if gaps:
            return Origin.UNDATED_GAP
        is_passed = self._selects_gaps or row.xid < self._horizon
        return Origin.REWRITTEN if is_passed else Origin.OTHER


# Tells whether a copied ``txid`` or ``seq`` may have put a key's rows out of order.
#
# Recovery sorts rows by the highest ``seq`` among the rows with their ``txid``, and
# takes the last row of a key for its newest. A row that was inserted with the ``txid``
# of an older transaction upsets that in two ways:
#
# * With a new ``seq``, it moves all rows of that transaction behind later ones.
# * With an old ``seq``, it sorts before rows that were inserted earlier.
#
# A row from a savepoint, or an updated row, can look the same. So the ``seq`` of a
# transaction's last insert is only known to lie in a range. The order of two rows of a
# key is uncertain if their transactions' ranges overlap.

SortKeys: TypeAlias = list[list[int]]
"""A row's sort key with and without the rows whose ``txid`` may have been copied."""


def sort_keys(row: Insert) -> SortKeys:
    """Return a row's sort key with and without the rows whose txid may be copied."""
    return [[row.last_seq, row.seq], [row.last_own_seq, row.seq]]


def is_order_uncertain(one: SortKeys, other: SortKeys) -> bool:
    """Return whether two rows' order depends on rows whose txid may be copied."""
    (highest, lowest), (other_highest, other_lowest) = one, other
    if highest[0] == other_highest[0]:  # one transaction, which is ordered by seq
        return (highest < other_highest) != (lowest < other_lowest)
    return lowest < other_highest and other_lowest < highest


def is_doubted_by_restart(row: Insert, last: Insert, committed_ms: int) -> bool:
    """Return whether ``txid``, which sorts rows after a restart, may misorder these.

    It does so if the transaction that began first committed last. Its row then has the
    higher ``seq``, or, if it was open across the restart, a low one. ``committed_ms``
    is the timestamp of the record that was streamed for ``last``, or 0.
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

    ``timestamp_ms`` is the timestamp of the record that was streamed for ``other``, or
    0. It is a better limit than the creation time of ``other``, whose transaction may
    have begun first and then waited for a lock on the key.
    """
    if row.seq >= other.seq or not row.created_ms:
        return False
    sorts_first = row.xid == other.xid or row.last_seq < other.last_own_seq
    return row.created_ms <= max(timestamp_ms, other.created_ms if sorts_first else 0)


def may_precede(row: Insert, other: Insert, timestamp_ms: int) -> bool:
    """Return whether ``row`` may have committed first, although its ``seq`` is higher.

    That is possible only if the transaction of ``other`` inserted a further row later.
    ``timestamp_ms`` is the timestamp of the record that was streamed for ``other``, or
    0.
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

    A later timestamp is necessary but not enough, because transactions overlap. The row
    must also be dated after ``other`` committed, or else show signs of a copied
    ``txid``. The signs are an ``xmin`` that differs from the ``txid``, together with
    either another row that has the same ``txid`` and ``seq``, or a ``txid`` whose
    transaction the relay has already published (``is_passed``).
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
