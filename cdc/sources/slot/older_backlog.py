"""Finds the events in a slot that must precede a replay of possibly missed rows.

A gap can lie in the middle of the backlog, for example if a table left the publication
while the relay was stopped. Publishing the gap's rows first would put them ahead of
older events of their keys. A row has no commit LSN, so transaction ids are compared.
"""

from __future__ import annotations

from contextlib import aclosing
from functools import partial
from typing import TYPE_CHECKING

from cdc.position.resume import UntilFilter
from cdc.recovery.disk_set import DiskSet
from cdc.retention import unpublished_in
from cdc.sources.slot.backlog import pending_inserts
from cdc.table.snapshot.bounds import Bounds
from cdc.table.snapshot.reader import open_snapshot
from cdc.wal import xids
from slots.lsn import Lsn

if TYPE_CHECKING:
    from collections.abc import Mapping

    from cdc.position import Gap, Position
    from cdc.recovery.publisher import RowPublisher
    from cdc.sources.slot.lease import Lease
    from cdc.table.catalog.source_config import SourceInfo
    from cdc.table.snapshot.reader import Snapshot
    from slots.postgres import Connection


class CutoffAfter:
    """A cutoff just after the transaction that commits at an LSN."""

    filter: UntilFilter

    def __init__(self, commit_lsn: Lsn) -> None:
        self._until = Lsn(commit_lsn + 1)

    async def choose(self, lease: Lease) -> None:
        """Do nothing, because the cutoff is fixed."""

    def filter_for(
        self, lease: Lease, position: Position, info: SourceInfo
    ) -> UntilFilter:
        """Return the filter that passes that transaction and the earlier ones."""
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
    """Return the LSN to stream up to before possibly missed rows are replayed.

    That is the commit of the last pending event that is older than such a row of the
    same key. Returns None if there is no such event.
    """
    gaps = await unpublished_in(connection, position, info.tables.values())
    if not gaps:
        return None
    end = max(gap.end for ranges in gaps.values() for gap in ranges)
    covered = position.coverage.by_table
    since = {table: covered[oid].since for table, oid in info.tables.items()}
    backlog = partial(pending_inserts, connection, run.config, info, position)
    last, has_older = None, False
    with DiskSet() as known:
        async with open_snapshot(connection, None) as snapshot:
            async with aclosing(backlog()) as inserts:
                async for begun, mapper, insert in inserts:
                    known.add([(str(mapper.table), *mapper.id_and_key(insert.values))])
                    has_older = has_older or xids.precedes(begun.xid, end)
            if not has_older:
                return None
            await _note_newest_rows(run, snapshot, gaps, known)
            async with aclosing(backlog()) as inserts:
                async for begun, mapper, insert in inserts:
                    # A replaced table's event may have been copied into the new table.
                    # That copy is reliably recognized only while the event is pending.
                    if xids.precedes(begun.xid, since[mapper.table]):
                        continue
                    _, key = mapper.id_and_key(insert.values)
                    newest = known.count(("newest", key))
                    if newest and xids.precedes(begun.xid, newest):
                        last = begun.commit_lsn
    return last


async def _note_newest_rows(
    run: RowPublisher,
    snapshot: Snapshot,
    gaps: Mapping[int, tuple[Gap, ...]],
    known: DiskSet,
) -> None:
    """Store the highest xid of each key's gap rows, except for those in ``known``."""
    ranges = set().union(*gaps.values())
    skipped = {entry.event_id for entry in run.store.log.skipped.values()}
    async with aclosing(run.pieces(snapshot, Bounds(gaps=gaps))) as pieces:
        async for piece in pieces:
            for event, xid in zip(piece, piece.xids, strict=True):
                is_pending = known.take((piece.table, event.event_id, event.key))
                if is_pending or event.key is None or event.event_id in skipped:
                    continue
                # A row outside the gaps was updated, so its xid does not show its age.
                if any(gap.first <= xid < gap.end for gap in ranges):
                    newest = "newest", event.key
                    known.set(newest, max(xid, known.count(newest)))
