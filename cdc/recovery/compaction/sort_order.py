"""Finds the rows that a copied ``txid`` or ``seq`` may have put in the wrong order.

Recovery sorts rows by the last ``seq`` of their ``txid``, and takes the last row of a
key for its newest. A row that borrows a ``txid`` upsets that in two ways:

* With a new ``seq``, it moves all rows of that transaction behind later ones.
* With an old ``seq``, it sorts before rows that were inserted earlier.

A savepoint or an UPDATE can leave the same traces, so neither order is proven. Only the
keys for which the two differ are in doubt.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from cdc.outbox import Event
    from cdc.recovery.disk_set import DiskSet
    from cdc.sinks import Record
    from cdc.table.snapshot.inserts import Insert


class _Row(NamedTuple):
    """An outbox row.

    Attributes:
        last_seq: the last seq of its transaction, by which it is sorted.
        last_own_seq: the same, if the rows that may be copies are left out.
        is_suspect: it may be a copy, and the relay has published its transaction.
        is_twin: it may be a copy, and another row has its ``txid`` and seq.

    """

    key_hash: int
    seq: int
    last_seq: int
    last_own_seq: int
    written_by: int
    created_ms: int
    is_suspect: bool
    is_twin: bool

    @property
    def places(self) -> list[list[int]]:
        """Its sort keys, with and without the rows that may be copies."""
        return [[self.last_seq, self.seq], [self.last_own_seq, self.seq]]

    def may_follow(self, other: _Row, committed_ms: int = 0) -> bool:
        """Return whether it looks newer than another row, despite a lower seq.

        The rows of overlapping transactions can look like that too. So unless this row
        is a twin, it must be dated after the other's commit or, if that time is
        unknown, have the later ``xmin``.
        """
        if self.seq >= other.seq or not 0 < other.created_ms < self.created_ms:
            return False
        if self.is_twin or not self.is_suspect:
            return self.is_twin
        if committed_ms:
            return self.created_ms > committed_ms
        return self.written_by > other.written_by


class SortOrder:
    """Collects the outbox rows first and the topic's records next, to compare them."""

    def __init__(self, known: DiskSet) -> None:
        self._known = known
        self._has_rows = False

    def note_row(self, row: Insert, *, is_passed: bool) -> None:
        """Remember a row; ``is_passed`` if the relay has published its transaction."""
        self._has_rows = True
        noted = _Row(
            row.key_hash,
            row.seq,
            row.last_seq,
            # A savepoint's rows would have been published with their transaction.
            row.last_own_seq if is_passed else row.last_savepoint_seq,
            row.written_by,
            row.created_ms,
            is_suspect=row.may_be_copy and is_passed,
            is_twin=row.may_be_copy and row.has_twin,
        )
        self._known.put(("sorted", row.event_id), [*noted])

    def note_last(self, topic: str, last: Record | Event, *, is_streamed: bool) -> None:
        """Remember a key's latest record."""
        if not self._has_rows:
            return
        row = self._row(last)
        key, committed_ms = (topic, last.key), last.timestamp_ms if is_streamed else 0
        self._known.put(("last row", *key), [committed_ms, *row] if row else [])
        if row:
            newest = "newest", row.key_hash, *key
            before = self._known.get(newest) or row.places
            self._known.put(newest, [*map(max, before, row.places)])

    def is_in_doubt(self, event: Event) -> bool:
        """Return whether a row's order against its key's records is uncertain."""
        if not self._has_rows or (row := self._row(event)) is None:
            return False
        key = event.topic, event.key
        if newest := self._known.get(("newest", row.key_hash, *key)):
            with_copies, without = row.places
            if (with_copies < newest[0]) != (without < newest[1]):
                return True
        if not (noted := self._known.get(("last row", *key))):
            return False
        committed_ms, last = noted[0], _Row._make(noted[1:])
        return last.key_hash == row.key_hash and (
            row.may_follow(last, committed_ms) or last.may_follow(row)
        )

    def _row(self, event: Record | Event) -> _Row | None:
        noted = self._known.get(("sorted", event.event_id))
        return _Row._make(noted) if noted else None
