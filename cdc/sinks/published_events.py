"""Remembers which events are already in a log, so that they are not sent again.

The log is a Kafka topic or a JetStream stream. The events are found by the *read-back*:
at startup the relay reads the records that its earlier runs wrote after the stored
offsets. This module does no I/O.
"""

import hashlib
import zlib
from array import array
from collections.abc import Callable, Iterable
from typing import Final, Protocol

from cdc.outbox.event import position_of
from cdc.outbox.event_position import TRANSACTION_LENGTH
lazy from cdc.outbox import Event

_UUID_LENGTH: Final = 36

MAX_TRANSACTIONS: Final = 250_000
"""The most transactions to remember, which takes about 50 MB of memory. A read-back
finds more only if some events waited a long time for their topic, and so kept the
stored position from advancing.
"""


class PublishedEvents:
    """Remembers which events are already in the log, so that they are not sent again.

    The relay fills this object by reading its own records back. Events are
    grouped by Postgres transaction, for at most ``limit`` transactions. A restore can
    reuse a transaction's LSN, so commit times are compared too.

    Only a four-byte checksum is kept per event, so a million events take 4 MB. The
    event's index in its transaction would not suffice, because adding an outbox table
    can shift the indexes. The checksum covers the event id. If the id is not a UUID,
    the checksum also covers key and value, since two tables may use the same id.

    Attributes:
        last: the prefix of the ``cdc.position`` header that identifies the latest
            transaction found in the log.
        forgotten: the earliest transaction that was dropped because of ``limit``, or
            empty. This transaction and all later ones are resent, to preserve order.
        incomplete: the topics from which the broker removed records before the relay
            could read them back.
        compacted: the topics in ``incomplete`` that lost records to compaction.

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
        """Remember a record that was found, so that its event is not sent again.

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
            self.last = max(self.last, transaction[:TRANSACTION_LENGTH])
            if topic in self.compacted and record.key is not None:
                self._last_committed = max(
                    self._last_committed, transaction[TRANSACTION_LENGTH:]
                )
                self._add_newest(_stream_of(topic, partition, record.key), record)

    def _add_newest(self, stream: bytes, record: Published) -> None:
        if stream in self._newest or len(self._newest) < self._limit:
            self._newest[stream] = dict(record.headers)["cdc.position"] or b""

    def add_late(self, events: Iterable[Event]) -> None:
        """Note that ``events`` were set aside (parked) and are now being retried.

        :meth:`must_send` skips an event on a compacted topic if the log holds a later
        event with the same key. Parked events are exempt from that rule, because later
        events may have overtaken them.
        """
        if self and self.incomplete:
            self._late.update(position_of(event.headers) for event in events)

    def must_send(
        self,
        event: Event,
        partitions: int = 1,
        partitioner: Callable[[bytes | int, int], int] = lambda _key, _count: 0,
    ) -> bool:
        """Return whether to send an event. Call this once per event, in order.

        Normally an event is sent unless it was found. However, the broker may have
        removed an event that was delivered. Resending only that event would make an old
        value the newest value of its key. Two rules prevent this:

        - If compaction has replaced the event with a later one, it is not resent.
        - If retention may have deleted the event, it is resent, and so are all later
          events with the same key.

        ``partitions`` is the count by which the keys of the event's topic are hashed.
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
        if position_of(event.headers)[:TRANSACTION_LENGTH].encode() <= self.last:
            self._resent.add(stream)
        return True

    def _is_replaced(self, stream: bytes, event: Event) -> bool:
        headers = dict(event.headers)
        position, committed = headers.get("cdc.position"), headers.get("cdc.committed")
        # Compare commit times too. After a database restore, a new event can have a
        # lower position than the records in the log, but not an earlier commit time.
        return (
            position is not None
            and position < self._newest.get(stream, b"")
            and (committed or b"") <= self._last_committed
        )

    def has(self, event: Published) -> bool:
        """Return whether an event is known to be in the log already."""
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
    """Either an event to be sent or a record that was read back.

    The relay compares these fields to tell whether the log already has an event.
    """

    @property
    def key(self) -> bytes | None: ...

    @property
    def value(self) -> bytes | None: ...

    @property
    def headers(self) -> Iterable[tuple[str, bytes | None]]: ...


def _place(event: Published) -> tuple[bytes, int, int]:
    """Return the three values by which an event is recognized in the log.

    - The position and commit time of the event's Postgres transaction, as bytes.
    - The event's index within that transaction.
    - A checksum of the event, which is never 0.

    Returns ``(b"", 0, 0)`` for an event without a ``cdc.position`` header.
    """
    known = dict(event.headers)
    position = known.get("cdc.position")
    if position is None:
        return b"", 0, 0
    number = int(position[TRANSACTION_LENGTH + 1 :], 16)
    committed = known.get("cdc.committed") or b""
    event_id = known.get("id") or b""
    mark = zlib.crc32(event_id)
    if len(event_id) != _UUID_LENGTH:  # another table may use the same id
        mark = zlib.crc32(event.value or b"", zlib.crc32(event.key or b"", mark))
    return position[:TRANSACTION_LENGTH] + committed, number, mark or 1


def _stream_of(topic: str, partition: int, key: bytes) -> bytes:
    """Return a short hash that identifies a record key within one topic partition."""
    whole = b"%b %d %b" % (topic.encode(), partition, key)
    return hashlib.blake2b(whole, digest_size=16).digest()
