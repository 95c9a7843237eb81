"""Reads the part of a topic that can hold the events of the selected rows.

That part begins at the time of the oldest row, less a margin for clock skew. On a busy
topic the margin holds millions of records, so it is skipped where a record's
transaction id proves, without any clock, that it precedes all selected rows.
"""

from __future__ import annotations

from contextlib import aclosing
from typing import TYPE_CHECKING, Final, NamedTuple

from cdc.wal import xids

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from cdc.position import Position
    from cdc.sinks import Record, RecordReader
    from cdc.table.snapshot.survey import Survey

_PROBED_OFFSETS: Final = 100
_OPEN_TRANSACTION_MS: Final = 10_000
"""How much older a row's timestamp may be than a snapshot taken before its insert.

A row is stamped with the time at which its transaction began.
"""


class Boundary(NamedTuple):
    """A moment before which none of the selected rows was committed.

    Attributes:
        at_ms: Unix time by the server's clock.
        xmin: all transactions below this one had ended by then.
        epoch: the epoch in which that transaction id is valid.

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


def boundary_of(position: Position, survey: Survey) -> Boundary | None:
    """Return a moment before which none of the selected rows was committed.

    It comes from the last snapshot that the relay recorded before the rows' first
    transaction ended. Returns None if there is none, or if the rows' timestamps are
    much older than that snapshot.
    """
    samples = [one for one in position.coverage.samples if one.xmax <= survey.first_xid]
    # Rows that were copied from another table have new transactions, but old times.
    if not samples or survey.oldest_ms < samples[-1].at_ms - _OPEN_TRANSACTION_MS:
        return None
    at_ms = min(survey.oldest_ms, samples[-1].at_ms)
    return Boundary(at_ms, samples[-1].xmin, position.epoch)


async def read_back(
    reader: RecordReader, topic: str, since_ms: int, boundary: Boundary | None
) -> AsyncGenerator[list[Record], None]:
    """Yield a topic's records since a time, except those proven to be too early."""
    starts = boundary and await _starts(reader, topic, since_ms, boundary)
    if starts:
        readings = [reader.records_from(topic, *start) for start in starts]
    else:
        readings = [reader.records(topic, since_ms=since_ms)]
    for reading in readings:
        async with aclosing(reading):
            async for records in reading:
                yield records


async def _starts(
    reader: RecordReader, topic: str, since_ms: int, boundary: Boundary
) -> list[tuple[int, int]]:
    """Return each partition and its first offset; empty if the reader cannot seek."""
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
