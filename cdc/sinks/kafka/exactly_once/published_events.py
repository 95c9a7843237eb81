"""The events that a read-back has found, and which ones remain to be sent."""

from __future__ import annotations

import hashlib
import zlib
from array import array
from typing import TYPE_CHECKING, Final, Protocol

from cdc.outbox.event import position_of
from cdc.sinks.kafka.encoding import partition_of
from cdc.sinks.kafka.stores.published_offsets import TRANSACTION, transaction_of

if TYPE_CHECKING:
    from collections.abc import Iterable

    from cdc.outbox import Event

_UUID_LENGTH: Final = 36

MAX_TRANSACTIONS: Final = 250_000
"""Some 50 MB of memory. There are more only where events have waited for a topic for
long, and the position with them."""


class PublishedEvents:
    """Events that are in the log already, by transaction and number.

    Four bytes for each event: a transaction of a million takes 4 MB. Where two
    histories have a transaction at the same position, the commit time tells them apart.
    Where other tables are published than before, and rows have other numbers, the id
    does; with key and value where it is no UUID, as a row of each table may have the
    id 1.

    Attributes:
        last: the last transaction among them, as ``cdc.position`` begins.
        forgotten: from this transaction on nothing is remembered, or what is sent again
            would come out of order; empty while all of them are.
        incomplete: topics that lost records before they were read back.
        compacted: those of them that lost records to compaction.

    """

    def __init__(self, limit: int = MAX_TRANSACTIONS) -> None:
        self._limit = limit
        self._transactions: dict[bytes, array[int]] = {}
        self.last = self.forgotten = b""
        self.incomplete: set[str] = set()
        self.compacted: set[str] = set()
        self._newest: dict[bytes, bytes] = {}  # position, by key of a compacted topic
        self._last_committed = b""
        self._late: set[str] = set()
        self._resent: set[bytes] = set()

    def __bool__(self) -> bool:
        return bool(self._transactions)

    def add(self, record: Published, topic: str = "", partition: int = 0) -> None:
        """Take note of a record; one that was read from the table has no position."""
        transaction, number, mark = _place(record)
        if transaction:
            if len(self._transactions) >= self._limit:
                self.forgotten = min(self.forgotten or transaction, transaction)
                return
            marks = self._transactions.setdefault(transaction, array("I"))
            if len(marks) <= number:
                marks.frombytes(bytes((number + 1 - len(marks)) * marks.itemsize))
            marks[number] = mark
            self.last = max(self.last, transaction[:TRANSACTION])
            if topic in self.compacted and record.key is not None:
                self._last_committed = max(
                    self._last_committed, transaction[TRANSACTION:]
                )
                self._add_newest(_stream_of(topic, partition, record.key), record)

    def _add_newest(self, stream: bytes, record: Published) -> None:
        if stream in self._newest or len(self._newest) < self._limit:
            self._newest[stream] = dict(record.headers)["cdc.position"] or b""

    def add_late(self, events: Iterable[Event]) -> None:
        """Note parked events: a successor in the log does not prove their delivery."""
        if self and self.incomplete:
            self._late.update(position_of(event.headers) for event in events)

    def must_send(self, event: Event, partitions: int = 1) -> bool:
        """Tell whether to send an event; ask once for each, in order.

        A key must not end with a stale value. So an event that compaction has replaced
        is not resent, and one that may have expired is followed by its successors.
        """
        if (
            event.topic not in self.incomplete
            or event.key is None
            or event.partition_key is None
            or position_of(event.headers) in self._late
        ):
            return not self.has(event)
        partition = partition_of(event.partition_key, partitions)
        stream = _stream_of(event.topic, partition, event.key)
        if stream in self._resent:
            return True
        if self.has(event) or self._is_replaced(stream, event):
            return False
        if transaction_of(event.headers) <= self.last:
            self._resent.add(stream)
        return True

    def _is_replaced(self, stream: bytes, event: Event) -> bool:
        headers = dict(event.headers)
        position, committed = headers.get("cdc.position"), headers.get("cdc.committed")
        # After a restore, a new event can have a lower position, but not an older time.
        return (
            position is not None
            and position < self._newest.get(stream, b"")
            and (committed or b"") <= self._last_committed
        )

    def has(self, event: Published) -> bool:
        """Tell whether an event is there."""
        transaction, number, mark = _place(event)
        if self.forgotten and transaction >= self.forgotten:
            return False
        marks = self._transactions.get(transaction, ())
        return len(marks) > number and marks[number] == mark

    def clear(self) -> None:
        """Forget them."""
        self._transactions.clear()
        self._newest.clear()
        self._resent.clear()
        self._late.clear()


class Published(Protocol):
    """An event, or the record that it has become."""

    @property
    def key(self) -> bytes | None:
        """As it is sent."""
        ...

    @property
    def value(self) -> bytes | None:
        """As it is sent."""
        ...

    @property
    def headers(self) -> Iterable[tuple[str, bytes | None]]:
        """As they are sent."""
        ...


def _place(event: Published) -> tuple[bytes, int, int]:
    """Return an event's transaction, its number there, and a mark of it, not 0."""
    known = dict(event.headers)
    position = known.get("cdc.position")
    if position is None:
        return b"", 0, 0
    number = int(position[TRANSACTION + 1 :], 16)
    committed = known.get("cdc.committed") or b""
    event_id = known.get("id") or b""
    mark = zlib.crc32(event_id)
    if len(event_id) != _UUID_LENGTH:  # another table may have the same one
        mark = zlib.crc32(event.value or b"", zlib.crc32(event.key or b"", mark))
    return position[:TRANSACTION] + committed, number, mark or 1


def _stream_of(topic: str, partition: int, key: bytes) -> bytes:
    """Identify a key of a partition in constant space."""
    whole = b"%b %d %b" % (topic.encode(), partition, key)
    return hashlib.blake2b(whole, digest_size=16).digest()
