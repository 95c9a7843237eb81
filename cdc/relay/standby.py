"""Waits for the leader lock, unless a takeover would divert another relay's events.

In a *takeover*, a standby relay gets the lock and publishes in the leader's place. A
*handover* is a pending takeover by a standby that may publish to another destination,
as in a rolling update that changes the sink. ``CDC_HANDOVER_S`` limits how long it may
wait.
"""

from __future__ import annotations

import asyncio
import math
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import structlog

from cdc.check_result import Status
from cdc.errors import Paused, SinkUnavailable
from cdc.relay.destination import Destination, LeadersPosition, standby_limit_s
from cdc.relay.leadership import parse_stored
from cdc.relay.lock import is_wanted, lock_holder
from cdc.relay.ownership import NameTaken, unused_names
from cdc.relay_states import State
from cdc.sinks.stores.position_table import TablePositions
from slots.errors import SlotBusy

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from cdc.relay.config import RelayConfig
    from cdc.relay.leadership import TakeLock
    from cdc.relay.lock import LockHolder
    from cdc.sinks import PositionStore, Sink
    from slots.postgres import Connection

_LEADER_POLL_S: Final = 1.0
"""How often a standby checks who the leader is."""

_COMPARE_AGAIN_S: Final = 30.0
"""How often a standby compares its destination with the leader's again.

The result can change, because a new leader stores its position only after it has begun
to stream.
"""

_RETURN_S: Final = 30.0
"""A leader that reconnects or restarts is expected back within this time."""

_log = structlog.get_logger("cdc.relay")


class OtherDestination(NameTaken):
    """The leader of this relay's name publishes to another sink, or to other topics."""

    # The evidence disappears whenever that leader restarts.
    is_rechecked = False


@dataclass(frozen=True, slots=True)
class Handover:
    """A pending takeover from a leader that may publish to another destination.

    This relay may stand by for ``limit_s``. After that it fails with ``reason`` and
    ``remedy``.
    """

    limit_s: float
    reason: str
    remedy: str

    @property
    def advice(self) -> str:
        """The remedy to show while the relay may still stand by."""
        return (
            "none needed in a rolling update, or if both relays reach one sink;"
            f" otherwise {self.remedy}"
        )


async def handover_from(
    leader: LockHolder | None,
    connection: Connection,
    config: RelayConfig,
    positions: PositionStore,
) -> Handover | None:
    """Decide how long this relay may stand by for a leader with another destination.

    The result holds the time limit, and the error message for when the limit has
    passed. Returns None if the destinations are the same, or if either is unknown.

    This function opens and closes the position store.
    """
    ours, theirs = config.destination, leader and leader.destination
    if not (ours and theirs) or ours == theirs:
        return None
    async with positions:
        position = await _find_position(positions, config.name, theirs)
    limit_s = standby_limit_s(ours, theirs, position, config.handover_s)
    if limit_s is None:
        return None
    if ours.route == theirs.route:
        effect = "another address: unless that is the same sink, a takeover"
    else:
        effect = "another sink or other topics: a takeover with these settings"
    return Handover(
        limit_s,
        f"relay {config.name} is led by {leader}, which publishes to {effect} would"
        " divert its events",
        f"for a second relay, set {await unused_names(connection, config)} and run"
        " `cdc init`; to replace that relay, stop it and then restart this one, or"
        " allow a slow rolling update with CDC_HANDOVER_S=1h",
    )


async def _find_position(
    positions: PositionStore, name: str, leader: Destination
) -> LeadersPosition:
    stored = await positions.read(name)
    # `cdc init` or an earlier run may have left a position of the same name.
    if stored is None or parse_stored(stored).sink_digest != leader.address:
        return LeadersPosition.NOWHERE
    if isinstance(positions, TablePositions):
        return LeadersPosition.IN_DATABASE
    return LeadersPosition.IN_SINK


async def _require_usable(sink: Sink) -> None:
    """Raise SinkUnavailable if a standby's sink fails its health checks.

    The sink is not opened for publishing, because that could disturb the leader. A sink
    that stores the position needs no check, because the standby has just read from it.
    """
    positions = sink.positions
    if not isinstance(positions, TablePositions):
        return
    for found in await sink.check(()):
        # A takeover creates the position table if it is missing.
        if found.status is Status.FAILURE and found.name != positions.check_name:
            raise SinkUnavailable(found.detail, hint=found.remedy)


class Standby:
    """Waits until this relay holds the leader lock.

    It remembers the current leader's destination across reconnects. If ``gives_way`` is
    true, a CLI command that asks for the lock has priority over this relay.
    """

    def __init__(self, config: RelayConfig, *, gives_way: bool = False) -> None:
        self.gives_way = gives_way
        self._config = config
        self._leaders: Destination | None = None
        self._handover: Handover | None = None
        self._deadline = self._compare_at = math.inf
        self._free_since: float | None = None

    async def wait(
        self,
        take: TakeLock,
        connection: Connection,
        require: Callable[[], Awaitable[object]],
        *,
        sink: Sink,
        on_state: Callable[[State, str], None],
    ) -> None:
        """Acquire the relay's lock, then create its position store if that is missing.

        ``require`` raises if this relay could not take over.

        Raises:
            OtherDestination: the leader publishes elsewhere, and was not stopped in
                time.
            SlotBusy: a leader that published elsewhere has released the lock, but may
                only be restarting.
            SinkUnavailable: this relay could not use its sink.

        """
        name, state, positions = self._config.name, State.WAITING, sink.positions
        # Do not report a brief wait, such as for our own previous connection to close.
        while not await self._take(take, connection, on_state):
            holder = await lock_holder(connection, name)
            if holder is None:
                continue
            self._free_since = None
            if state is State.WAITING and holder.streams:
                # A rolling update stops the old relays once the new ones are ready, so
                # a relay that could not take over must not report ready.
                await require()
                await _require_usable(sink)
                state = State.STANDBY
            if holder.destination and (
                holder.destination != self._leaders
                or time.monotonic() >= self._compare_at
            ):
                self._note(
                    await handover_from(holder, connection, self._config, positions)
                )
                self._leaders = holder.destination
            on_state(state, f"relay {name} is led by {holder}")
        self._leave_time_to_return()
        self._leaders = None
        self._note(None)
        on_state(State.STARTING, "")
        # Anything read before this point is stale: another relay was leading.
        for made in await positions.make():
            _log.warning("position_store_made", what=made)

    async def _take(
        self,
        take: TakeLock,
        connection: Connection,
        on_state: Callable[[State, str], None],
    ) -> bool:
        """Try briefly to acquire the leader lock; return whether that succeeded.

        If ``gives_way`` is true, CLI commands have priority. The attempt is put off
        while a command asks for the lock. Raises Paused if a command asks just as this
        relay acquires the lock.
        """
        if not self.gives_way:
            return await take(_LEADER_POLL_S)
        while await is_wanted(connection, self._config.name):
            on_state(State.WAITING, str(Paused()))
            await asyncio.sleep(_LEADER_POLL_S / 2)
        is_taken = await take(_LEADER_POLL_S)
        if is_taken and await is_wanted(connection, self._config.name):
            raise Paused
        return is_taken

    def _note(self, handover: Handover | None) -> None:
        """Enforce the time limit on standing by for a leader with another destination.

        Raises OtherDestination once the limit in ``handover`` has passed. Passing None
        cancels the limit; it means that no difference in destination is known.
        """
        now, is_new = time.monotonic(), self._handover is None
        self._handover = handover
        if handover is None:
            self._compare_at = math.inf
            return
        # A limit begins or ends if another leader takes over, or stores its position.
        if is_new or math.inf in (self._deadline, handover.limit_s):
            self._deadline = now + handover.limit_s
        if now >= self._deadline:
            raise OtherDestination(handover.reason, hint=handover.remedy)
        self._compare_at = min(self._deadline, now + _COMPARE_AGAIN_S)
        if is_new:
            _log.warning(
                "standby_for_other_destination",
                reason=handover.reason,
                remedy=handover.advice,
            )

    def _leave_time_to_return(self) -> None:
        """Give a leader that published elsewhere time to restart before taking over.

        Until that time has passed, this raises SlotBusy, which frees the lock again.
        """
        if self._handover is None or self._handover.limit_s == math.inf:
            return
        if self._free_since is None:
            self._free_since = time.monotonic()
        wait_s = min(_RETURN_S, self._handover.limit_s)
        if time.monotonic() < self._free_since + wait_s:
            raise SlotBusy(
                f"the leader of relay {self._config.name} published elsewhere, and may"
                " only be restarting",
                hint=f"none needed: this relay takes over after {wait_s:g} s",
            )
