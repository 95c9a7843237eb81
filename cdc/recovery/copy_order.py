"""Orders a row that may have a copied ``txid`` against the last record of its key.

Recovery dates a row by its ``txid``, because an UPDATE changes its ``xmin``. That makes
a copy look older than it is, and a compacted topic would seem to hold a newer value.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import TYPE_CHECKING

from cdc.wal import xids

if TYPE_CHECKING:
    from collections.abc import Iterable

    from cdc.outbox import Event
    from cdc.position import Gap
    from cdc.recovery.disk_set import DiskSet
    from cdc.sinks import Record
    from cdc.table.snapshot.inserts import Insert


class Age(Enum):
    """How a row relates to the last record of its key."""

    OLDER = auto()
    NEWER = auto()
    UNKNOWN = auto()


class CopyOrder:
    """Processes all rows first, and then the records. ``known`` is scratch space."""

    def __init__(self, known: DiskSet, gaps: Iterable[Gap]) -> None:
        # A later time in such a gap comes from an UPDATE: a slot streams a copy,
        # polling replays it after the gaps, and `cdc switch slot` leaves no date.
        self._dated_gaps = [one for one in gaps if one.latest]
        self._known = known
        self._has_rows = False

    def note_row(self, row: Insert) -> None:
        """Process a possible copy, or another row of its key."""
        self._has_rows = True
        self._known.put(("row", row.key_hash, row.event_id), [row.seq, row.created_ms])
        if row.copied_by:
            facts = [row.key_hash, row.seq, row.copied_by, row.created_ms]
            self._known.put(("copy", row.event_id, row.xid), facts)

    def note_record(self, topic: str, record: Record, xid: int) -> None:
        """Process a topic's next record, whose ``xid`` is 0 unless it was streamed."""
        if self._has_rows:
            facts = [record.event_id, xid, record.timestamp_ms]
            self._known.put(("record", topic, record.key), facts)

    def note_sent(self, event: Event) -> None:
        """Process an event that recovery is about to make the last of its key."""
        if self._has_rows:
            facts = [event.event_id, 0, event.timestamp_ms]
            self._known.put(("record", event.topic, event.key), facts)

    def compare(self, event: Event, xid: int) -> Age:
        """Compare a row, whose ``txid`` is ``xid``, with the last record of its key.

        Sequences can be reset, times can be postdated, and transactions can commit out
        of order. So the result is known only if the row's columns agree with its
        ``xmin``.
        """
        known = self._known
        row = self._has_rows and known.get(("copy", event.event_id, xid))
        if not row or not (record := known.get(("record", event.topic, event.key))):
            return Age.UNKNOWN
        key_hash, seq, copied_by, created_ms = row
        record_id, record_xid, record_ms = record
        if published := known.get(("row", key_hash, record_id)):
            may_be_newer = seq > published[0]
            looks_newer = may_be_newer and created_ms >= published[1]
        else:
            may_be_newer = created_ms > record_ms > 0
            is_in_gap = any(one.first <= xid < one.end for one in self._dated_gaps)
            looks_newer = may_be_newer and not is_in_gap
        if record_xid and xids.precedes(copied_by, record_xid):
            return Age.UNKNOWN if may_be_newer else Age.OLDER
        return Age.NEWER if looks_newer else Age.UNKNOWN
