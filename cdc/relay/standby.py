"""Waits for the leader lock, unless a takeover would divert another relay's events."""

from __future__ import annotations

import math
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import structlog

from cdc.relay.destination import Stored, is_same_sink, standby_limit_s
from cdc.relay.leadership import PREPARED
from cdc.relay.lock import lock_holder
from cdc.relay.ownership import NameTaken, unused_names
from cdc.relay_states import State
from cdc.sinks.stores.position_table import TablePositions

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from cdc.relay.leadership import RelayConfig, TakeLock
    from cdc.relay.lock import LockHolder
    from cdc.sinks import PositionStore
    from slots.postgres import Connection

_LEADER_POLL_S: Final = 1.0
"""How often a standby checks who the leader is."""

_log = structlog.get_logger("cdc.relay")


class OtherDestination(NameTaken):
    """The leader of this relay's name publishes to another sink, or to other topics."""

    # The evidence disappears whenever that leader restarts.
    is_rechecked = False


@dataclass(frozen=True, slots=True)
class Handover:
    """A takeover that would change where events go; allowed for ``limit_s``."""

    limit_s: float
    reason: str
    remedy: str


async def handover_from(
    leader: LockHolder | None,
    connection: Connection,
    config: RelayConfig,
    positions: PositionStore,
) -> Handover | None:
    """Compare our destination with the leader's; None unless they are known to differ.

    Opens and closes the position store.
    """
    ours, theirs = config.destination, leader and leader.destination
    if not (ours and theirs) or ours == theirs:
        return None
    async with positions:
        stored = await _stored_in(positions, config.name)
    limit_s = standby_limit_s(ours, theirs, stored, config.handover_s)
    if limit_s is None:
        return None
    where = "other topics" if is_same_sink(ours, theirs, stored) else "another sink"
    return Handover(
        limit_s,
        f"relay {config.name} is led by {leader}, which publishes to {where}: a"
        " takeover with these settings would divert its events",
        f"for a second relay, set {await unused_names(connection, config)} and run"
        " `cdc init`; to replace that relay, stop it and then restart this one, or"
        " allow a rolling update with CDC_HANDOVER_S=1h",
    )


async def _stored_in(positions: PositionStore, name: str) -> Stored:
    stored = await positions.read(name)
    if stored is None:
        return Stored.NOTHING
    # `cdc init` prepares a position, which says nothing about the leader's sink.
    if stored.term == PREPARED or isinstance(positions, TablePositions):
        return Stored.POSITION
    return Stored.POSITION_IN_SINK


async def stand_by(
    config: RelayConfig,
    take: TakeLock,
    connection: Connection,
    *,
    positions: PositionStore,
    require: Callable[[], Awaitable[object]],
    on_state: Callable[[State, str], None],
) -> None:
    """Wait for a relay's lock, then create its position store if that is missing.

    ``require`` raises if this relay could not take over. Raises OtherDestination if the
    leader publishes elsewhere and is not stopped in time.
    """
    state, compared, deadline = State.WAITING, None, math.inf
    # Do not report a brief wait, such as for our own previous connection to close.
    while not await take(_LEADER_POLL_S):
        holder = await lock_holder(connection, config.name)
        if holder is None:
            continue
        if state is State.WAITING and holder.streams:
            # A rolling update stops the old relays once the new ones are ready, so a
            # relay that could not take over must not report ready.
            await require()
            state = State.STANDBY
        is_late = time.monotonic() >= deadline
        if holder.destination and (is_late or holder.destination != compared):
            handover = await handover_from(holder, connection, config, positions)
            compared, deadline = (
                holder.destination,
                _deadline(handover, is_late=is_late),
            )
        on_state(state, f"relay {config.name} is led by {holder}")
    on_state(State.STARTING, "")
    # Anything read before this point is stale: another relay was leading.
    for made in await positions.make():
        _log.warning("position_store_made", what=made)


def _deadline(handover: Handover | None, *, is_late: bool) -> float:
    """Return when the leader must have stopped; raise if that time has passed."""
    if handover is None:
        return math.inf
    if is_late or not handover.limit_s:
        raise OtherDestination(handover.reason, hint=handover.remedy)
    _log.warning(
        "standby_for_other_destination",
        reason=handover.reason,
        remedy=f"none needed in a rolling update; otherwise {handover.remedy}",
    )
    return time.monotonic() + handover.limit_s
