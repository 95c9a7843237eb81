"""Reads the part of a topic that can hold the events of the selected rows.

That part begins at the time of the oldest row, less five minutes for clock skew. On a
busy topic, those minutes hold millions of records. So a few records near their end are
read first. If a transaction id there proves that the record is older than all selected
rows, the rest of the margin is skipped in that partition.
"""

from __future__ import annotations

from collections import Counter
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from cdc.errors import SinkDenied
from cdc.parking.outcomes import is_unique
from cdc.wal import xids

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable, Hashable

    from cdc.outbox import Event, EventMapping
    from cdc.position import Position
    from cdc.sinks import Record, RecordReader
    from cdc.table.snapshot.survey import Survey

SKEW_MS: Final = 300_000
"""The clocks of the server, the relay and the brokers may differ by this much."""

_PROBED_OFFSETS: Final = 100
_OPEN_TRANSACTION_MS: Final = 10_000
"""How long a transaction is assumed to be open before it inserts an outbox row.

``now()`` is the time at which the transaction began. A row's timestamp can therefore be
older than a snapshot that was taken before its insert.
"""


class Boundary(NamedTuple):
    """A lower bound on the commit times of the outbox rows that are being recovered.

    Attributes:
        at_ms: the bound, as Unix time by the server's clock.
        xmin: every transaction with a lower id had ended before the rows were
            committed.
        epoch: the relay's epoch, a counter that changes when xids may be reused.
            ``xmin`` applies only to events of this epoch.

    """

    at_ms: int
    xmin: int
    epoch: int

    def follows(self, record: Record) -> bool:
        """Return whether a record's transaction committed before the boundary."""
        xid = dict(record.headers).get("cdc.xid") or b""
        return (
            record.position.startswith(f"{self.epoch:04X}-")
            and xid.isdigit()
            and xids.precedes(int(xid), self.xmin)
        )


class ReadBack(NamedTuple):
    """Limits how much of a topic is searched for events that are already published.

    Attributes:
        since_ms: records older than this Unix time are not read.
        boundary: the earliest moment at which a row being recovered can have been
            committed. Older records may be skipped, unless the topic is compacted.
        on_read: called after each chunk is read, with its number of records.

    """

    since_ms: int = 0
    boundary: Boundary | None = None
    on_read: Callable[[int], None] = lambda _records: None


def earliest_timestamp(mapping: EventMapping, at_ms: int) -> int:
    """Return the lowest timestamp that a record published since ``at_ms`` can have.

    It allows for clock skew. It is 0 if records take their timestamp from a column,
    which can hold any time.
    """
    return 0 if mapping.columns.timestamp else max(0, at_ms - SKEW_MS)


def boundary_of(position: Position, survey: Survey) -> Boundary | None:
    """Return a lower bound on the commit times of the rows that are being recovered.

    The relay periodically records a database snapshot in ``position``. The bound comes
    from the last snapshot taken before the rows' first transaction ended.

    Returns None if there is no such snapshot, or if a row's timestamp is much older
    than the snapshot.
    """
    samples = [
        sample
        for sample in position.coverage.samples
        if sample.xmax <= survey.first_xid
    ]
    # Rows that were copied from another table have new transactions, but old times.
    if not samples or survey.oldest_ms < samples[-1].at_ms - _OPEN_TRANSACTION_MS:
        return None
    at_ms = min(survey.oldest_ms, samples[-1].at_ms)
    return Boundary(at_ms, samples[-1].xmin, position.epoch)


async def read_back(
    reader: RecordReader, topic: str, since_ms: int, boundary: Boundary | None
) -> AsyncGenerator[list[Record], None]:
    """Yield a topic's records from ``since_ms`` on, in chunks.

    ``boundary`` is a moment before which none of the rows being recovered was
    committed. Records that provably predate it may be left out.
    """
    starts = boundary and await _starts(reader, topic, since_ms, boundary)
    if starts:
        readings = [reader.records_from(topic, *start) for start in starts]
    else:
        readings = [reader.records(topic, since_ms=since_ms)]
    for reading in readings:
        async with aclosing(reading):
            async for records in reading:
                yield records


async def missing_events(
    reader: RecordReader, events: list[Event], mapping: EventMapping
) -> list[Event]:
    """Return which of a recovery's unacknowledged events must be sent again.

    An event is sent again if it is not found in the sink. All later events of its key
    are then sent again too. Compaction may be why the first was not found, and
    resending it alone would make an old value the key's newest.
    """
    marks = [_mark(event.topic, event) for event in events]
    wanted, found = set(marks), Counter["Hashable"]()
    since_ms = earliest_timestamp(mapping, events[0].timestamp_ms)
    for topic in {event.topic for event in events}:
        with suppress(SinkDenied):  # read access is optional
            async for records in reader.records(topic, since_ms=since_ms):
                seen = (_mark(topic, record) for record in records)
                found.update(mark for mark in seen if mark in wanted)
    missing, resent_keys = [], set()
    for event, mark in zip(events, marks, strict=True):
        key = event.topic, event.key, event.partition_key
        if found[mark] and key not in resent_keys:
            found[mark] -= 1
            continue
        missing.append(event)
        if event.key is not None:
            resent_keys.add(key)
    return missing


def _mark(topic: str, event: Event | Record) -> Hashable:
    """Return a key for matching a sent event with its record in the sink.

    The key includes the ``cdc.replay`` header, so that records from other recovery runs
    do not match. An event id that is not a UUID may be ambiguous, so in that case the
    key also includes the event's type and payload.
    """
    headers = dict(event.headers)
    mark = topic, event.event_id, event.key, headers.get("cdc.replay")
    return (
        mark if is_unique(event.event_id) else (mark, headers.get("type"), event.value)
    )


async def _starts(
    reader: RecordReader, topic: str, since_ms: int, boundary: Boundary
) -> list[tuple[int, int]]:
    """Return the offset from which to read each partition, as (partition, offset).

    The list is empty if the reader cannot seek.
    """
    starts = []
    for partition in await reader.partitions(topic, None):
        with_margin = await reader.offsets(topic, partition, since_ms)
        without = await reader.offsets(topic, partition, boundary.at_ms)
        if with_margin is None or without is None:
            return []
        start, probe = with_margin.start, without.start - _PROBED_OFFSETS
        if probe > start:
            # A partition is in commit order, so if a record predates the boundary, all
            # earlier records do too.
            async with aclosing(reader.records_from(topic, partition, probe)) as chunks:
                if any(map(boundary.follows, await anext(chunks, []))):
                    start = probe
        starts.append((partition, start))
    return starts
