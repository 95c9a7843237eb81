"""Compares a row that may have a copied ``txid`` with the last record of its key.

Recovery takes a row's ``txid`` column for the transaction that inserted it, because an
UPDATE changes its ``xmin``. But ``INSERT ... SELECT *`` gives a new row the ``txid`` of
an old one. Such a *copied row* looks older than it is, so a compacted topic would
wrongly seem to hold a newer value. Here, "row" means an outbox row, and "record" a
message in the topic.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import TYPE_CHECKING, Final, NamedTuple

from cdc.position.record.coverage import COPIED
from cdc.recovery.compaction.uncertain_order import (
    is_doubted_by_restart,
    is_order_uncertain,
    looks_older,
    may_follow,
    may_precede,
    sort_keys,
)
from cdc.table.snapshot.inserts import Insert
from cdc.wal import xids

if TYPE_CHECKING:
    from collections.abc import Collection

    from cdc.outbox import Event
    from cdc.position import Gap
    from cdc.recovery.disk_set import DiskSet
    from cdc.sinks import Record


class Origin(Enum):
    """Why recovery has selected a row, which hints whether its ``txid`` was copied.

    A gap is a range of xids whose rows the relay may have missed.
    """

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
    """Only its ``xmin`` selects it; the transaction in its ``txid`` is published.

    Either it is a published row that was updated, or a new row with a copied ``txid``.
    """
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
        """Return whether it is unclear if this row is newer than its key's records.

        Recovery sorts rows by ``txid`` and ``seq``. That order can be wrong if one of
        the key's rows has a copied ``txid``, or the sequence of ``seq`` was restarted.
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
        gaps = [gap for gap in self._gaps if gap.first <= row.xid < gap.end]
        if any(gap.latest == COPIED for gap in gaps):
            return Origin.GAP_OF_COPIES
        if any(gap.latest for gap in gaps):
            return Origin.DATED_GAP
        if self._selects_unpolled and not row.is_in_gap:
            return Origin.UNPOLLED
        if gaps:
            return Origin.UNDATED_GAP
        is_passed = self._selects_gaps or row.xid < self._horizon
        return Origin.REWRITTEN if is_passed else Origin.OTHER
