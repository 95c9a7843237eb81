"""Looks up the rows and records that ``copied_txid`` compares.

A table can have any number of them, so they are kept on disk.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from cdc.recovery.compaction.uncertain_order import sort_keys
from cdc.table.snapshot.inserts import Insert
from cdc.wal import xids

if TYPE_CHECKING:
    from cdc.outbox import Event
    from cdc.recovery.compaction.uncertain_order import SortKeys
    from cdc.recovery.disk_set import DiskSet, Member


class LastRecord(NamedTuple):
    """The latest record of a key in a topic.

    For a record that the relay published while streaming, ``xid`` is the id of the
    event's transaction. For any other record, such as a replayed record, ``xid`` is 0.
    """

    event_id: str
    xid: int
    timestamp_ms: int

    @property
    def committed_ms(self) -> int:
        """The time at which the event's transaction committed; 0 if it is unknown.

        The time is unknown for a replayed record, because the timestamp of such a
        record is later than the commit.
        """
        return self.timestamp_ms if self.xid else 0


class CopyIndex:
    """Indexes outbox rows by id and key, and a topic's last record of each key."""

    def __init__(self, known: DiskSet) -> None:
        self._known = known
        self.has_rows = False

    def add_row(self, row: Insert) -> None:
        """Index an outbox row."""
        known, self.has_rows = self._known, True
        keys = self._keys_by_table(row.event_id) | {row.table: row.key_hash}
        known.put(("keys", row.event_id), [*keys.items()])
        known.put(("row", row.key_hash, row.event_id), [*row])
        if row.may_be_copy:
            known.put(("copy", row.table, row.event_id, row.xid), [*row])
        highest = "seq", row.key_hash, xids.truncated(row.xid)
        known.set(highest, max(row.seq, known.count(highest)))
        known.add([("twins", row.key_hash, row.xid, row.seq)])

    def add_record(self, topic: str, key: bytes | None, record: LastRecord) -> None:
        """Remember ``record`` as the latest record of a key in a topic.

        Call this only after every outbox row has been passed to :meth:`add_row`.
        """
        self._known.put(("record", topic, key), [*record])
        # A record does not name its table, so it counts for each that has its id.
        for row in self.rows_by_table(record.event_id).values():
            newest = "newest", row.key_hash, topic, key
            before = self._known.get(newest) or sort_keys(row)
            self._known.put(newest, [*map(max, before, sort_keys(row))])

    def rows_by_table(self, event_id: str) -> dict[str, Insert]:
        """Return each table's row with this id."""
        return {
            table: Insert._make(self._known.get(("row", key_hash, event_id)))
            for table, key_hash in self._keys_by_table(event_id).items()
        }

    def row(self, key_hash: int, event_id: str) -> Insert | None:
        """Return the row with this key and id, if the table still has it."""
        return self._insert(("row", key_hash, event_id))

    def possible_copy(self, table: str, event_id: str, txid: int) -> Insert | None:
        """Return the row with this id if its ``txid`` may come from an older row.

        A row that was inserted as a copy of an older row can carry the older row's
        ``txid``. Returns None if transaction ``txid`` is known to have inserted the row
        itself, or if the row is not in this index.
        """
        return self._insert(("copy", table, event_id, txid))

    def last_record(self, event: Event) -> LastRecord | None:
        """Return the latest record with an event's topic and key."""
        values = self._known.get(("record", event.topic, event.key))
        return LastRecord._make(values) if values else None

    def newest_published(self, key_hash: int, event: Event) -> SortKeys:
        """Return where the newest published row with this event's key sorts.

        A row counts as published if a record with the row's id was found in the event's
        topic. The result has the format of :func:`sort_keys`. It is an empty list if no
        row with the event's key is published.
        """
        return self._known.get(("newest", key_hash, event.topic, event.key))

    def highest_seq(self, key_hash: int, xid: int) -> int:
        """Return the highest ``seq`` of a key's rows with this 32-bit xid, or 0."""
        return self._known.count(("seq", key_hash, xid))

    def has_twin(self, row: Insert) -> bool:
        """Return whether another row has the same key, ``txid`` and ``seq``."""
        return self._known.count(("twins", row.key_hash, row.xid, row.seq)) > 1

    def _keys_by_table(self, event_id: str) -> dict[str, int]:
        return dict(self._known.get(("keys", event_id)))

    def _insert(self, member: Member) -> Insert | None:
        values = self._known.get(member)
        return Insert._make(values) if values else None
