"""Events and event batches: the input of a sink."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from typing import TYPE_CHECKING, ClassVar, Final, NamedTuple

from cdc.outbox.event_position import commit_lsn_in as commit_lsn_in  # noqa: PLC0414
from cdc.outbox.event_position import position_of as position_of  # noqa: PLC0414
from cdc.outbox.headers_column import is_reserved, size_of

if TYPE_CHECKING:
    from collections.abc import Iterable

    from cdc.position.record import LastTransaction
    from slots.lsn import Lsn


LAST: Final = ("cdc.last", b"1")
"""The header that marks the last event of a transaction."""


class Event(NamedTuple):
    """A record to publish.

    One is created per row, so this is a named tuple: a frozen dataclass costs three
    times as much.

    ``partition_key`` selects the partition. It is the key, the value of a mapped
    partition key column, or an explicit partition number. ``size_bytes`` is an upper
    bound on the record's size, used for the relay's limit on unacknowledged data and
    the broker's size limits.
    """

    event_id: str
    topic: str
    key: bytes | None
    value: bytes | None
    headers: list[tuple[str, bytes | None]]
    timestamp_ms: int
    partition_key: bytes | int | None
    size_bytes: int


class ColumnTime(int):
    """A ``timestamp_ms`` from a timestamp column.

    Unlike a commit time, it is not replaced when the event is published much later.
    """

    __slots__ = ()


class _DetectedHeaders(Event):
    """An event with headers from a column that was detected rather than configured."""

    __slots__ = ()
    first: ClassVar[int]

    def __reduce__(self) -> tuple[type[Event], tuple[object, ...]]:
        return Event, tuple(self)


@cache
def with_detected_headers(first: int) -> type[Event]:
    """Return an Event subclass that marks the headers from an auto-detected column.

    In such an event, the headers from the row's ``headers`` column start at index
    ``first``, so that :func:`without_detected_headers` can remove them. The index is a
    class attribute because a new tuple field would break custom sinks.
    """
    return type("Event", (_DetectedHeaders,), {"__slots__": (), "first": first})


def without_detected_headers(event: Event) -> Event | None:
    """Strip the headers of an auto-detected column; return None if there are none.

    The user did not configure these headers, so they must never cause a rejection.
    """
    if not isinstance(event, _DetectedHeaders):
        return None
    kept = event.headers[: event.first]
    kept += [pair for pair in event.headers[event.first :] if is_reserved(pair[0])]
    size_bytes = event.size_bytes - size_of(event.headers) + size_of(kept)
    return Event(*event._replace(headers=kept, size_bytes=size_bytes))


def reference_of(headers: Iterable[tuple[str, bytes | None]]) -> str:
    """Identify an event by its position, or as ``id:...`` if it has none."""
    known = dict(headers)
    event_id = (known.get("id") or b"").decode(errors="replace")
    return position_of(known.items()) or f"id:{event_id}"


def mark_last(event: Event) -> None:
    """Mark an event as the last of its transaction, with the header ``cdc.last``.

    The header is inserted in place, before ``cdc.committed``.
    """
    event.headers.insert(-1, LAST)


@dataclass(frozen=True, slots=True, kw_only=True)
class EventBatch:
    """Ordered events, and the position that is reached once they are acknowledged.

    Attributes:
        events: in commit order, then statement order. A sink never gets an empty list.
        size_bytes: what the batch counts toward the limit on unacknowledged data.
        end_lsn: the end of the last transaction that ends in this batch; None if its
            only transaction continues in the next batch.
        position: every event committed before this LSN is in this batch or an earlier
            one; None if unknown.
        last_transaction: the transaction that ends at ``end_lsn``.
        transactions: the number of transactions that end in this batch.
        committed_at_us: the first event's commit time, or an approximation of it, in
            Unix microseconds.
        has_refused: some events are rejected and must not be delivered
            (:mod:`cdc.parking.log`).
        is_late: the events were parked, and are now delivered after later ones.

    """

    events: list[Event]
    size_bytes: int
    end_lsn: Lsn | None = None
    position: Lsn | None = None
    last_transaction: LastTransaction | None = None
    transactions: int = 0
    committed_at_us: int = 0
    has_refused: bool = False
    is_late: bool = False

    @property
    def refused(self) -> int:
        """The number of rejected events."""
        return sum(not event.topic for event in self.events) if self.has_refused else 0


def batch_of(events: list[Event]) -> EventBatch:
    """Build a batch whose acknowledgement does not advance the relay's checkpoint.

    ``events`` must not mix deliverable events with rejected ones, which have no topic.
    """
    size_bytes = sum([event.size_bytes for event in events])
    has_refused = bool(events) and not events[0].topic
    return EventBatch(events=events, size_bytes=size_bytes, has_refused=has_refused)
