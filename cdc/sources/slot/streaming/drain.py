"""Streams a slot up to a cutoff and then stops, for commands that publish."""

from __future__ import annotations

import time
from contextlib import suppress
from typing import TYPE_CHECKING, Protocol

from cdc.errors import EventRefused
from cdc.relay.draining import Draining
from cdc.relay.leadership import LOCK_WAIT_S, STOP_ALL
from cdc.relay_states import State
from cdc.runtime_state import RuntimeState
from cdc.sources.slot.streaming.session import Cutoff, SlotSession
from slots.errors import SlotBusy

if TYPE_CHECKING:
    from cdc.position.resume import UntilFilter
    from cdc.relay.config import RelayConfig
    from cdc.relay.pipeline import Pipeline
    from cdc.sinks import Sink


class DrainCutoff(Cutoff, Protocol):
    """Tells :class:`SlotDrain` at which point in the WAL to stop publishing."""

    @property
    def filter(self) -> UntilFilter:
        """The transaction filter that tells when the stream has reached the cutoff."""


class SlotDrain(Draining, SlotSession):
    """A relay session that publishes a slot's events up to a cutoff, and then stops.

    Commands such as ``cdc switch`` use it to catch up. The session takes the leader
    lock, so the relay itself must not be running.
    """

    def __init__(self, config: RelayConfig, sink: Sink, cutoff: DrainCutoff) -> None:
        super().__init__(config, sink, RuntimeState(), on_state=self._refuse_standby)
        self._lock_deadline = 0.0
        self.cutoff = self._cutoff = cutoff

    async def drain(self) -> None:
        """Return once all events before the cutoff are published, parked or skipped."""
        while True:
            self._lock_deadline = time.monotonic() + LOCK_WAIT_S
            with suppress(EventRefused):  # the next round parks or skips that event
                return await self.run()

    def _refuse_standby(self, state: State, reason: str) -> None:
        is_waiting = state in (State.WAITING, State.STANDBY)
        if is_waiting and time.monotonic() > self._lock_deadline:
            raise SlotBusy(reason, hint=STOP_ALL)

    def _is_done(self, pipeline: Pipeline) -> bool:
        passed = self._cutoff.filter
        return passed.is_reached and pipeline.confirmed > passed.last_commit
