"""Publishes the rows that were unacknowledged in a restored dump.

``cdc adopt`` *requeues* those rows: it puts them into a new poll, with new event
numbers. The sink or the parking store may already hold their events under the old
numbers. Normal polling recognizes an event only by its number, and would send or park
it again. These rows are therefore published by the recovery code, which compares event
ids.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

from cdc.errors import SinkDenied
from cdc.parking.outcomes import Outcomes
from cdc.recovery.progress import Progress, ProgressLog
from cdc.recovery.publisher import RowPublisher, suggesting_park
from cdc.recovery.triage import StreamState
from cdc.sources.polling.queries.poll import REQUEUED, REQUEUED_TXID
from cdc.table.snapshot.bounds import Bounds
from cdc.table.snapshot.reader import open_snapshot

if TYPE_CHECKING:
    from cdc.position import Position
    from cdc.relay.attempt import StartRecovery
    from cdc.sinks import Sink
    from cdc.sources.polling.queries.poll import Poll
    from cdc.sources.polling.verification.lease import PollLease
    from cdc.table.snapshot.reader import Snapshot

_ROWS: Final = Bounds(txid=REQUEUED_TXID)


async def has_requeued(lease: PollLease, position: Position) -> bool:
    """Return whether the next rows to publish are those left over in a restored dump.

    They were unacknowledged when the dump was taken, and ``cdc adopt`` has queued them
    again.
    """
    return await _pending_poll(lease, position) is not None


async def recover_requeued(
    lease: PollLease,
    sink: Sink,
    position: Position,
    on_start: StartRecovery,
) -> Position:
    """Publish the unacknowledged rows that ``cdc adopt`` found in a restored dump.

    Stores and returns the position to continue from.
    """
    run = RowPublisher(
        config=lease.state.config,
        sink=sink,
        on_progress=ProgressLog(),
        lease=lease,
        before_send=lease.lock.check,
    )
    await share_run_id(lease, run, position)
    with suggesting_park():
        async with run:
            run.store.verify(position)
            await on_start(lease, position, "publishing the rows of a restored dump")
            try:
                position, _ = await publish_requeued(lease, run, position)
            except SinkDenied:
                # At-least-once delivery must work without read access to the sink.
                if sink.appends_once:
                    raise
                run.reads_back = False
                await run.reconnect()
                position, _ = await publish_requeued(lease, run, position)
    return await lease.write(position)


async def share_run_id(lease: PollLease, run: RowPublisher, position: Position) -> None:
    """Give ``run`` the same run id on every attempt to publish a restored dump's rows.

    A retry searches the sink for the events that an earlier attempt has sent. A short
    event id, such as a serial number, may not be unique. So a record with a short id is
    recognized only if it also carries the current run id. If the run id changed, the
    retry would publish those events again.
    """
    if (poll := await _pending_poll(lease, position)) is not None:
        seconds, microseconds = divmod(poll.at_us, 1_000_000)
        adopted = datetime.fromtimestamp(seconds, UTC)
        run.run_id = f"{adopted:%Y%m%dT%H%M%SZ}-{microseconds:06x}"


async def publish_requeued(
    lease: PollLease, run: RowPublisher, position: Position
) -> tuple[Position, Progress]:
    """Publish the rows that were still unacknowledged in a restored dump.

    ``run`` must already be open. Returns the position after those rows, and the row
    counts.

    Event ids are compared with the ids in the sink and in the parking store, to leave
    out the events that were already handled. If there are no ids to compare with, this
    function publishes nothing. Normal polling sends the rows instead, because polling
    can resume halfway after a crash.
    """
    poll = await _pending_poll(lease, position)
    if poll is None:
        return position, Progress()
    is_readable = run.reads_back and (run.sink.record_reader or run.sink.published_ids)
    async with open_snapshot(lease.state.connection, None) as snapshot:
        is_unstarted = position.end_lsn <= poll.first
        if not (is_readable or (is_unstarted and await _has_outcomes(run, snapshot))):
            return position, Progress()
        progress = await run.publish(snapshot, _ROWS, StreamState(position, poll.end))
    return run.annotate(replace(position, end_lsn=poll.end)), progress


async def _has_outcomes(run: RowPublisher, snapshot: Snapshot) -> bool:
    """Return whether any requeued row's event is parked, skipped or discarded.

    The requeued rows are the rows that were still unacknowledged in a restored dump.
    """
    ids = {entry.event_id for entry in Outcomes(None, run.store.log).entries}
    source, mapping = run.config.source, run.config.mapping
    return bool(ids and await snapshot.count(source, mapping, replace(_ROWS, ids=ids)))


async def _pending_poll(lease: PollLease, position: Position) -> Poll | None:
    poll = await lease.state.polls.at(position.end_lsn)
    if poll is None or poll.now != REQUEUED or poll.end <= position.end_lsn:
        return None
    return poll if poll.events else None
