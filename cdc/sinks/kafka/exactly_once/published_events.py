"""Remembers which events are already in Kafka, so that they are not sent again.

They are found by the *read-back*: at startup the relay reads the records that its
earlier runs wrote after the stored offsets.
"""

from __future__ import annotations

import hashlib
import zlib
from array import array
from typing import TYPE_CHECKING, Final, Protocol

from cdc.outbox.event import position_of
from cdc.sinks.kafka.partitioner import Partitioner, partition_of
from cdc.sinks.kafka.stores.published_offsets import TRANSACTION, transaction_of

if TYPE_CHECKING:
    from collections.abc import Iterable

    from cdc.outbox import Event

_UUID_LENGTH: Final = 36

MAX_TRANSACTIONS: Final = 250_000
"""The most transactions to remember, which takes about 50 MB of memory. A read-back
finds more only if some events waited a long time for their topic, and so kept the
stored position from advancing.
"""


class PublishedEvents:
    """Remembers which events are already in Kafka, so that they are not sent again.

    An event is looked up by its Postgres transaction and its index in that transaction.
    A transaction is identified by its position and its commit time, because a restore
    can give another transaction the same position.

    Each event is stored as a four-byte checksum, so a million events take 4 MB. The
    checksum covers the event id, because an index can refer to another event after the
    set of published tables has changed. Unless the id is a UUID, the checksum also
    covers key and value, since each table may have a row with id 1.

    Attributes:
        last: the latest transaction found in Kafka, given as the prefix that its
            ``cdc.position`` headers share.
        forgotten: the earliest transaction that did not fit within ``limit``; empty if
            all transactions fit. Events from this transaction on are treated as
            unpublished, so that resent events stay in order.
        incomplete: the topics from which Kafka removed records before the relay could
            read those records back.
        compacted: the incomplete topics that lost records to compaction.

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
        """Remember a record found in Kafka, so that its event is not sent again.

        A record without a ``cdc.position`` header, such as a replayed one, is ignored.
        """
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
        """Note the events that were set aside (parked) and are now sent out of order.

        Kafka may already hold a later event with the same key. For a parked event,
        :meth:`must_send` must not take that as proof of delivery.
        """
        if self and self.incomplete:
            self._late.update(position_of(event.headers) for event in events)

    def must_send(
        self, event: Event, partitions: int = 1, partitioner: Partitioner = partition_of
    ) -> bool:
        """Return whether to send an event. Call it once per event, in order.

        Normally an event is sent unless it was found in Kafka. But if Kafka has removed
        records from the topic, resending an old event could leave its key with a stale
        value. Two more rules prevent that.

        If compaction has replaced an event with a later event, the old event is not
        resent.

        If retention may have deleted an event, the event is resent. All later events of
        its key are then resent too.
        """
        if (
            event.topic not in self.incomplete
            or event.key is None
            or event.partition_key is None
            or position_of(event.headers) in self._late
        ):
            return not self.has(event)
        partition = partitioner(event.partition_key, partitions)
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
        # Compare commit times too. After a database restore, a new event can have a
        # lower position than the records in Kafka, but not an earlier commit time.
        return (
            position is not None
            and position < self._newest.get(stream, b"")
            and (committed or b"") <= self._last_committed
        )

    def has(self, event: Published) -> bool:
        """Return whether an event is known to be in Kafka already."""
        transaction, number, mark = _place(event)
        if self.forgotten and transaction >= self.forgotten:
            return False
        marks = self._transactions.get(transaction, ())
        return len(marks) > number and marks[number] == mark

    def clear(self) -> None:
        self._transactions.clear()
        self._newest.clear()
        self._resent.clear()
        self._late.clear()


class Published(Protocol):
    """The fields that an event and its Kafka record have in common."""

    @property
    def key(self) -> bytes | None: ...

    @property
    def value(self) -> bytes | None: ...

    @property
    def headers(self) -> Iterable[tuple[str, bytes | None]]: ...


def _place(event: Published) -> tuple[bytes, int, int]:
    """Return an event's transaction, its index in that transaction, and a checksum.

    Returns ``(b"", 0, 0)`` for an event without a ``cdc.position`` header. All other
    events have a nonzero checksum.
    """
    known = dict(event.headers)
    position = known.get("cdc.position")
    if position is None:
        return b"", 0, 0
    number = int(position[TRANSACTION + 1 :], 16)
    committed = known.get("cdc.committed") or b""
    event_id = known.get("id") or b""
    mark = zlib.crc32(event_id)
    if len(event_id) != _UUID_LENGTH:  # another table may use the same id
        mark = zlib.crc32(event.value or b"", zlib.crc32(event.key or b"", mark))
    return position[:TRANSACTION] + committed, number, mark or 1


def _stream_of(topic: str, partition: int, key: bytes) -> bytes:
    """Return a fixed-size hash of a topic, partition and key."""
    whole = b"%b %d %b" % (topic.encode(), partition, key)
    return hashlib.blake2b(whole, digest_size=16).digest()
