"""``CDC_SNAPSHOT=outbox`` with polling: publishes the rows that predate the relay."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from cdc.position import (
    Position,
    covering,
    with_attachments,
)
from cdc.recovery.progress import ProgressLog
from cdc.recovery.publisher import RowPublisher, suggesting_park
from cdc.recovery.triage import StreamState
from cdc.relay.leadership import PREPARED
from cdc.sources.polling.verification.lease import PollLease
from cdc.sources.polling.verification.restored_rows import refuse_restored_rows
from cdc.table.catalog.partition_trees import read_partition_trees
from cdc.table.snapshot.bounds import Bounds
from cdc.table.snapshot.reader import open_snapshot

if TYPE_CHECKING:
    from cdc.position import Position
    from cdc.relay.attempt import StartRecovery
    from cdc.sinks import Sink
    from cdc.sources.polling.verification.lease import PollLease


async def publish_existing_rows(
    lease: PollLease, sink: Sink, on_start: StartRecovery
) -> PollLease:
    """On a first start, publish the rows that are already in the outbox.

    They are read in one snapshot, and polling starts from that same snapshot. Returns
    the lease, updated with the newly stored position.
    """
    state = lease.state
    if state.stored is not None or await state.polls.ends() is not None:
        return lease
    await refuse_restored_rows(state.connection, state.config.source.tables)
    run = RowPublisher(
        config=state.config,
        sink=sink,
        on_progress=ProgressLog(),
        lease=lease,
        before_send=lease.lock.check,
    )
    oids = state.outbox.oids.values()
    with suggesting_park():
        async with run, open_snapshot(state.connection, None) as snapshot:
            present = await state.present()
            trees = await read_partition_trees(state.connection, oids)
            start = state.position_at(present.first, present)
            await on_start(lease, _placeholder(start), "publishing the existing rows")
            await run.publish(snapshot, Bounds(), StreamState(start, start.end_lsn))
    await lease.confirm()
    first = await state.polls.insert(present)
    position = covering(
        state.position_at(first.first, first), oids, whole=oids, next_xid=snapshot.xmax
    )
    stored = await lease.write(run.annotate(with_attachments(position, trees)))
    return replace(lease, state=replace(state, stored=stored))


def _placeholder(start: Position) -> Position:
    """Return the position to store while the existing rows are being published.

    The placeholder only provides a place to record a failure. Its ``term`` field has
    the special value PREPARED, which means that the relay has never run. With any other
    value, the next start would skip the existing rows.

    The slot name is left empty. Otherwise a relay with CDC_SOURCE=slot would assume
    that the slot belongs to this relay.
    """
    return replace(start, term=PREPARED).with_identity(slot="")
