"""``cdc replay --unproven`` for a relay with a slot."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from cdc.errors import OperatorNeeded, RequirementMissing
from cdc.position import verify
from cdc.recovery.unproven import publish_unproven
from cdc.sources.slot.backlog import read_backlog
from cdc.sources.slot.history_check import START_TO_VERIFY, check_history
from cdc.sources.slot.lease import lead
from cdc.sources.slot.requirements import require

if TYPE_CHECKING:
    from cdc.position import Position
    from cdc.recovery.progress import Progress
    from cdc.recovery.publisher import RowPublisher
    from cdc.sources.slot.lease import Lease


async def replay_unproven(run: RowPublisher) -> Progress:
    """Publish possibly missed rows under the relay's lock, and mark them published."""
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


async def _verified(lease: Lease) -> Position:
    """Return the stored position, after verifying it against the server."""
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
        raise OperatorNeeded(f"{doubt}; nothing is published", hint=START_TO_VERIFY)
    return position
