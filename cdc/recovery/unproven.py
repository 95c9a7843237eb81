"""Publishes the rows that retention keeps because nothing proves them published.

They predate the relay's coverage of their table, or were skipped
(:mod:`cdc.position.gaps`). This needs the relay's lock.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, TypeAlias

from cdc.catalog.history import is_written_to
from cdc.errors import OperatorNeeded, RequirementMissing
from cdc.outcome import Outcome
from cdc.position import looked_through, verify
from cdc.preflight.require import require
from cdc.recovery.backlog import read_backlog
from cdc.recovery.disk_set import DiskSet
from cdc.recovery.history_check import PROVES_ITSELF, check_history
from cdc.recovery.triage import Handover
from cdc.relay.slot_lease import lead
from cdc.retention import unpublished_in
from cdc.source.bounds import Bounds
from cdc.source.snapshot import open_snapshot

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection

    from cdc.position import Position
    from cdc.recovery.republishing import Progress
    from cdc.recovery.run import Replay
    from cdc.relay.slot_lease import Lease
    from cdc.source.snapshot import Snapshot
    from slots.postgres import Connection

BacklogReader: TypeAlias = "Callable[[DiskSet], Awaitable[None]]"


async def replay_unproven(run: Replay) -> Progress:
    """Take the place of a relay with a slot, publish, and store what is proven now."""
    async with lead(run.config, run.sink.positions) as lease:
        connection, position = lease.connection, await _verified(lease)
        info = await require(connection, run.config.source)
        position = await lease.cover(position, info.tables)
        backlog = partial(read_backlog, connection, run.config, info, position)
        async with replace(run, leading=lease.leading) as leader:
            position, progress = await publish_unproven(
                leader, connection, position, info.tables.values(), backlog=backlog
            )
            if not run.dry_run:
                await lease.confirm()
                await lease.write(position)
        return progress


async def publish_unproven(
    run: Replay,
    connection: Connection,
    position: Position,
    tables: Collection[int],
    *,
    backlog: BacklogReader | None = None,
    polled: str | None = None,
) -> tuple[Position, Progress]:
    """Publish the unproven rows of all tables; return the position to store.

    Rows that the source has yet to deliver are omitted: those in a slot's ``backlog``,
    or those that a ``polled`` snapshot does not show.
    """
    position = replace(position, covered=run.accounted(position).covered)
    bounds = Bounds(
        gaps=await unpublished_in(connection, position, tables),
        skipped={entry.event_id for entry in run.store.log.skipped.values()},
        polled=polled,
    )
    # Asked before the snapshot: whoever begins to write later is in the stream.
    written = [oid for oid in tables if await is_written_to(connection, oid)]
    async with open_snapshot(connection, None) as snapshot:
        progress = await publish_before_backlog(
            run, snapshot, bounds, position, backlog
        )
    proven = looked_through(
        position, tables, written=written, xmin=snapshot.xmin, next_xid=snapshot.xmax
    )
    return run.annotate(proven), progress


async def publish_before_backlog(
    run: Replay,
    snapshot: Snapshot,
    bounds: Bounds,
    position: Position,
    backlog: BacklogReader | None,
) -> Progress:
    """Publish those rows that neither the sink holds nor the stream will deliver."""
    with DiskSet() as pending:
        if backlog is not None and (bounds.gaps or bounds.skipped):
            await backlog(pending)
        return await run.publish(
            snapshot,
            bounds,
            Handover(position, position.end_lsn),
            retries=[Outcome.SKIPPED] if bounds.skipped else [],
            backlog=pending,
        )


async def _verified(lease: Lease) -> Position:
    """Return the stored position, once the server agrees with it."""
    known = lease.position()
    if known is None:
        raise RequirementMissing(
            f"no position is stored for relay {lease.config.name}: its unproven rows"
            " are unknown",
            hint="start the relay once; with JSON lines on stdout nothing is stored:"
            " delete such rows yourself",
        )
    verify(known, lease.server)
    position, doubt = await check_history(lease, known)
    if doubt:
        raise OperatorNeeded(f"{doubt}; nothing is published", hint=PROVES_ITSELF)
    return position
