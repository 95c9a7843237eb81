"""Finds the events in a slot that must be published before a replay.

``cdc replay --unproven`` publishes the rows in gaps, which are ranges of transactions
that the relay may never have seen. A gap can lie in the middle of the slot's backlog,
for example if a table left the publication while the relay was stopped. Publishing
the gap's rows first would put them ahead of older events with the same key. A row has
no commit LSN, so transaction ids are compared.
"""

from __future__ import annotations

from contextlib import aclosing, suppress
from functools import partial
from typing import TYPE_CHECKING

from cdc.errors import SinkDenied
from cdc.position.resume import UntilFilter
from cdc.recovery.disk_set import DiskSet
from cdc.sources.slot.queries.backlog import pending_inserts
from cdc.table.published.rows import unpublished_in
from cdc.table.snapshot.bounds import Bounds, Unproven
from cdc.table.snapshot.reader import open_snapshot
from cdc.wal import xids
from slots.lsn import Lsn

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from cdc.position import Gap, Position
    from cdc.recovery.publisher import RowPublisher
    from cdc.sinks import Sink
    from cdc.sources.slot.verification.lease import Lease
    from cdc.table.catalog.source_config import SourceInfo
    from cdc.table.snapshot.reader import Snapshot
    from slots.postgres import Connection


class CutoffAfter:
    """Ends ``drain_slot()`` after the transaction that commits at ``commit_lsn``."""

    filter: UntilFilter

    def __init__(self, commit_lsn: Lsn) -> None:
        self._until = Lsn(commit_lsn + 1)

    async def choose(self, lease: Lease) -> None:
        """Do nothing: the LSN at which to stop was already given to the constructor."""

    def filter_for(
        self, lease: Lease, position: Position, info: SourceInfo
    ) -> UntilFilter:
        """Return a filter that drops transactions committed after ``commit_lsn``."""
        self.filter = UntilFilter(
            position,
            self._until,
            start=lease.start,
            has_new_tables=lease.has_new_tables(position, info.tables.values()),
        )
        return self.filter


async def last_older_commit(
    run: RowPublisher, connection: Connection, info: SourceInfo, position: Position
) -> Lsn | None:
    """Return the LSN up to which the slot must be streamed before a replay starts.

    A replay reads rows that the relay missed from the outbox table. The slot may still
    hold older events with the same keys, and those events must be published first.

    The result is the commit LSN of the last such event. None means that the replay can
    start at once.
    """
    gaps = await unpublished_in(connection, position, info.tables.values())
    if not gaps:
        return None
    end = max(gap.end for ranges in gaps.values() for gap in ranges)
    covered = position.coverage.by_table
    since = {table: covered[oid].since for table, oid in info.tables.items()}
    backlog = partial(pending_inserts, connection, run.config, info, position)
    last, has_older, has_replaced = None, False, False
    with DiskSet() as known:
        async with open_snapshot(connection, None) as snapshot:
            async with aclosing(backlog()) as inserts:
                async for begun, mapper, insert in inserts:
                    known.add([(str(mapper.table), *mapper.id_and_key(insert.values))])
                    has_older = has_older or xids.precedes(begun.xid, end)
                    has_replaced |= xids.precedes(begun.xid, since[mapper.table])
            if not has_older:
                return None
            topics = await _note_newest_rows(run, snapshot, gaps, known)
            compacted = await _compacted(run.sink, topics) if has_replaced else set()
            async with aclosing(backlog()) as inserts:
                async for begun, mapper, insert in inserts:
                    # If the outbox table was replaced, this event's row may have been
                    # copied from the old table into the new one. The replay reliably
                    # recognizes that row as a duplicate only while the event is still
                    # in the slot. So such an event is streamed first only if its topic
                    # is compacted, where it would otherwise overwrite a newer value.
                    is_replaced = xids.precedes(begun.xid, since[mapper.table])
                    _, key = mapper.id_and_key(insert.values)
                    for topic, newest in known.get(("newest", key)):
                        is_older = xids.precedes(begun.xid, newest)
                        if is_older and (topic in compacted or not is_replaced):
                            last = begun.commit_lsn
    return last


async def _note_newest_rows(
    run: RowPublisher,
    snapshot: Snapshot,
    gaps: Mapping[int, tuple[Gap, ...]],
    known: DiskSet,
) -> set[str]:
    """Record the xid of the newest row to be replayed, for each key and topic.

    The caller uses these xids to find older events that are still in the slot. ``gaps``
    has the xid ranges to be replayed, by table oid.

    On entry, ``known`` must list the rows that are waiting in the slot. Those rows are
    ignored. On return, ``known`` maps ``("newest", key)`` to ``(topic, xid)`` pairs.

    Returns the topics that occur in those pairs.
    """
    topics = set()
    ranges = set().union(*gaps.values())
    skipped = {entry.event_id for entry in run.store.log.skipped.values()}
    bounds = Bounds(unproven=Unproven(gaps=gaps))
    async with aclosing(run.pieces(snapshot, bounds)) as pieces:
        async for piece in pieces:
            for event, xid in zip(piece, piece.xids, strict=True):
                is_pending = known.take((piece.table, event.event_id, event.key))
                if is_pending or event.key is None or event.event_id in skipped:
                    continue
                # A row outside the gaps was updated, so its xid does not show its age.
                if any(gap.first <= xid < gap.end for gap in ranges):
                    by_topic = dict(known.get(("newest", event.key)))
                    by_topic[event.topic] = max(xid, by_topic.get(event.topic, 0))
                    known.put(("newest", event.key), [*by_topic.items()])
                    topics.add(event.topic)
    return topics


async def _compacted(sink: Sink, topics: Iterable[str]) -> set[str]:
    """Return the topics that are known to be compacted."""
    compacted: set[str] = set()
    if (reader := sink.record_reader) is not None:
        async with reader:
            for topic in filter(None, topics):  # an invalid row has no topic
                with suppress(SinkDenied):
                    if (await reader.retained(topic)).is_compacted:
                        compacted.add(topic)
    return compacted
