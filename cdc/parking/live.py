"""Parks or skips events that a sink rejects while its session continues."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from cdc.outbox.event import position_of
from cdc.parking.log import refuse
from cdc.parking.policy import BEHIND

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from cdc.outbox import Event
    from cdc.parking.log import RefusedEvent
    from cdc.parking.order import Scope
    from cdc.parking.policy import ParkingSettings
    from cdc.parking.release import Release


class LiveRejections:
    """The :class:`cdc.sinks.interface.RejectionHandler` of one session.

    The stream's own filter only learns of a parked key at the end of the next round of
    retries. Until then, this class withholds the key's later events.

    Args:
        settings: of the relay.
        release: tracks the parked events that are being retried.
        scope: within which the sink orders the events of a key.
        store: durably parks or skips events.

    """

    def __init__(
        self,
        settings: ParkingSettings,
        release: Release,
        scope: Scope,
        store: Callable[[Sequence[RefusedEvent]], Awaitable[None]],
    ) -> None:
        self._settings = settings
        self._release = release
        self._scope = scope
        self._store = store
        self._blocked: set[tuple[str, bytes | None]] = set()
        self._unstored: list[RefusedEvent] = []
        self._lock = asyncio.Lock()

    def accepts(self, event: Event) -> bool:
        """Tell whether the relay may continue without this event."""
        is_retry = position_of(event.headers) in self._release.in_flight
        return is_retry or self._settings.policy != "stop"

    def reject(self, event: Event, reason: str) -> None:
        """Take over a rejected event."""
        if not self._release.keep_parked(position_of(event.headers), reason):
            refused = refuse(event, reason)
            refused.is_skipped = self._settings.policy == "skip"
            self._unstored.append(refused)
            if refused.is_skipped:
                return
        if self._settings.parks_key and event.key is not None:
            self._blocked.add(self._key(event))

    def withhold(self, event: Event) -> bool:
        """Take over an event if an earlier one with its key is parked."""
        if not self._blocked or self._key(event) not in self._blocked:
            return False
        if not self._release.keep_parked(position_of(event.headers)):
            self._unstored.append(refuse(event, BEHIND, is_behind=True))
        return True

    async def flush(self) -> None:
        """Store every event taken over so far."""
        async with self._lock:
            # Events stay listed until they are stored, so after a failed write no
            # other caller can take them for durable.
            while count := len(self._unstored):
                await self._store(self._unstored[:count])
                del self._unstored[:count]

    async def before_round(self) -> None:
        """Hand the blocked keys over to the store, which a round of retries reads."""
        await self.flush()
        self._blocked.clear()

    def _key(self, event: Event) -> tuple[str, bytes | None]:
        return self._scope(event.topic, event.headers), event.key
