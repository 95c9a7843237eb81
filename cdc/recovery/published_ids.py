"""Finds the rows that the sink already holds, by reading back each topic.

A random UUID is enough to identify an event. A numeric id may be reused by another
table or after a restore, so more of the record has to match.
"""

from __future__ import annotations

import hashlib
from contextlib import aclosing
from typing import TYPE_CHECKING, Final

from cdc.errors import SinkDenied
from cdc.parking.outcomes import is_unique
from cdc.recovery.bloom_filter import BloomFilter
from cdc.recovery.copy_order import Age
from cdc.recovery.read_back import read_back
from cdc.sinks import RecordReader
from cdc.wal import xids

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable, Collection

    from cdc.outbox import Event
    from cdc.parking.entry import Entry
    from cdc.recovery.disk_set import DiskSet, Member
    from cdc.recovery.newer_values import NewerValues
    from cdc.recovery.read_back import Boundary
    from cdc.sinks import PublishedIdReader, Record
    from cdc.table.snapshot.inserts import Insert
    from cdc.table.snapshot.reader import Piece

_LONG_ID: Final = 26
"""The length of a ULID. Shorter ids may be counters."""


class PublishedIds:
    """Distinguishes new events from published ones. Query each row once, in order.

    Args:
        reader: an open reader of the sink.
        known: scratch space.
        since_ms: older records are not read; Unix time.
        epochs: the relay's epochs with this server's transaction ids; a switch adds
            one. After the first epoch, even long ids may have been used before.
        run_id: this run's id, which an earlier attempt may have used.
        reread: yields all rows again, if their order is exact.

    Attributes:
        newer: finds the rows for which a compacted topic has a newer value.
        inserts: yields the rows by which ``newer`` recognizes copies.
        boundary: earlier records need not be read, unless the topic is compacted.
        on_read: called with the number of records in each chunk that is read back.

    """

    def __init__(
        self,
        reader: PublishedIdReader,
        known: DiskSet,
        *,
        since_ms: int = 0,
        epochs: Collection[int] = (0,),
        run_id: str = "",
        reread: Callable[[], AsyncGenerator[Piece, None]] | None = None,
    ) -> None:
        self._reader = reader
        self._has_records = isinstance(reader, RecordReader)
        self._known = known
        self._since_ms = since_ms
        self._epoch = max(epochs)
        self._own_epochs = {f"{one:04X}" for one in epochs}
        self._run_id = run_id.encode()
        self._reread = reread
        self.newer: NewerValues | None = None
        self.inserts: Callable[[], AsyncGenerator[Insert, None]] | None = None
        self.boundary: Boundary | None = None
        self.on_read: Callable[[int], None] = lambda _records: None
        self._is_compacted: dict[str, bool] = {}
        self._ids = BloomFilter()

    def may_have(self, event: Event) -> bool:
        """Return False only if :meth:`has` would too; this check is much cheaper."""
        return self._is_compacted.get(event.topic, True) or event.event_id in self._ids

    async def has(self, event: Event, xid: int, entry: Entry | None = None) -> bool:
        """Return whether a row, inserted by transaction ``xid``, can be omitted.

        ``entry`` is its recorded outcome, if it has one.
        """
        topic, known = event.topic, self._known
        marks = self._marks(event, xid)
        if not marks:
            return False
        if topic not in self._is_compacted:
            try:
                await self._learn(topic)
            except SinkDenied:
                if is_unique(event.event_id):
                    raise
                # Such ids never required read access, so they may be duplicated.
                self._is_compacted[topic] = False
        is_there = any(map(known.count if len(marks) == 1 else known.take, marks))
        if not self._is_compacted[topic]:
            return is_there
        if self._is_superseded(event, xid, entry, marks[0]):
            return True
        return not self._is_due(event, is_there=is_there)

    def _is_due(self, event: Event, *, is_there: bool) -> bool:
        """Return whether to send an event that a compacted topic does not supersede."""
        known, resent = self._known, ("resent", event.topic, event.key)
        # Once an older value has been resent, the newer ones have to follow it again.
        if not is_there:
            known.set(resent, 1)
        is_sent = bool(known.count(resent))
        if is_sent and self.newer is not None:
            self.newer.copies.note_sent(event)
        return is_sent

    def _is_superseded(
        self, event: Event, xid: int, entry: Entry | None, mark: Member
    ) -> bool:
        """Return whether a compacted topic has this row's record or a newer one."""
        known, newer = self._known, self.newer
        if newer and entry is None and newer.copies.compare(event, xid) is Age.NEWER:
            return False
        survivor = known.count(("survivor", event.topic, event.key))
        if 0 < known.count(("rank", *mark)) <= survivor:
            return True
        return newer is not None and newer.supersede(event, xid, entry)

    async def _learn_inserts(self) -> None:
        """Read the possible copies, unless an earlier topic has needed them."""
        read, self.inserts = self.inserts, None
        if read is not None and self.newer is not None:
            async with aclosing(read()) as rows:
                async for row in rows:
                    self.newer.copies.note_row(row)

    async def _learn(self, topic: str) -> None:
        reader, since_ms = self._reader, self._since_ms
        is_compacted = False
        if isinstance(reader, RecordReader):
            is_compacted = bool((await reader.retained(topic)).is_compacted)
            await self._learn_records(reader, topic, is_compacted=is_compacted)
        else:
            async for ids in reader.ids(topic, since_ms=since_ms):
                self._ids.add(ids)
                self._known.add((topic, event_id) for event_id in ids)
                self.on_read(len(ids))
        if is_compacted and self._reread is not None:
            async with aclosing(self._reread()) as pieces:
                async for piece in pieces:
                    self._rank(topic, piece)
        self._is_compacted[topic] = is_compacted

    async def _learn_records(
        self, reader: RecordReader, topic: str, *, is_compacted: bool
    ) -> None:
        if is_compacted:
            await self._learn_inserts()
        # Older records of a compacted topic tell which values are superseded.
        boundary = None if is_compacted else self.boundary
        async for records in read_back(reader, topic, self._since_ms, boundary):
            self._ids.add([record.event_id for record in records])
            self._known.add([self._mark_of(topic, record) for record in records])
            if is_compacted and self.newer is not None:
                for record in records:
                    self.newer.note(topic, record)
            self.on_read(len(records))

    def _rank(self, topic: str, piece: Piece) -> None:
        """Rank each key's rows, and find the last that has survived compaction."""
        known = self._known
        for event, xid in zip(piece, piece.xids, strict=True):
            if event.topic == topic:
                rows = "rows", topic, event.key
                known.add([rows])
                known.set(("rank", *self._marks(event, xid)[0]), known.count(rows))
                if any(map(known.count, self._marks(event, xid))):
                    known.set(("survivor", topic, event.key), known.count(rows))

    def _marks(self, event: Event, xid: int) -> list[Member]:
        """Return the fingerprints of an event's record; none if its id is ambiguous."""
        is_long = len(event.event_id) >= _LONG_ID
        if not self._has_records:
            is_proof = is_unique(event.event_id) or (is_long and not self._epoch)
            return [(event.topic, event.event_id)] if is_proof else []
        content = self._content(event.topic, event)
        if is_long:
            return [content]
        streamed = b"own %d" % xids.truncated(xid)
        return [(*content, streamed), (*content, self._run_id)]

    def _mark_of(self, topic: str, record: Record) -> Member:
        content = self._content(topic, record)
        if len(record.event_id) >= _LONG_ID:
            return content
        headers = dict(record.headers)
        is_own = record.position.partition("-")[0] in self._own_epochs
        if xid := headers.get("cdc.xid"):
            return *content, (b"own " if is_own else b"other ") + xid
        return *content, headers.get("cdc.replay")

    def _content(self, topic: str, event: Event | Record) -> Member:
        if is_unique(event.event_id):
            return topic, event.event_id
        if len(event.event_id) >= _LONG_ID and not self._epoch:
            return topic, event.event_id, event.key
        payload = hashlib.sha256(event.value or b"").digest()
        return (
            topic,
            event.event_id,
            event.key,
            dict(event.headers).get("type"),
            payload,
        )
