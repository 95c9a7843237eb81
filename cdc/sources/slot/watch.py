"""Monitors a relay's own slot."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

import structlog
from typing_extensions import override

from cdc.relay_states import State
from cdc.sources.slot.queries.unread import UnreadEvents
from slots.errors import SlotError
from slots.metrics import SlotMetrics
from slots.page import Section, slot_sections
from slots.state import Finding, Kind
from slots.watch import View, Watch

if TYPE_CHECKING:
    from cdc.relay.leadership import RelayConfig
    from cdc.relay.monitoring import Monitoring
    from slots.state import Limits

_SEARCH_AFTER_S: Final = 5.0
"""Most interruptions are over before a search for unread events would be useful."""

_RESUMABLE: Final = (State.RETRYING, State.PARKED)
"""The states in which publishing has stopped, but can resume from the same slot."""

_log = structlog.get_logger("cdc.relay")


class SlotWatch(Watch):
    """The :class:`~cdc.relay.monitoring.SourceWatch` of a replication slot."""

    def __init__(self, config: RelayConfig, relay: Monitoring) -> None:
        self._slot = slot = config.source.slot
        self._page_limits = limits = relay.limits
        self._config, self._relay_metrics = config, relay.metrics
        self._unread = UnreadEvents(config)
        super().__init__(
            config.target,
            limits=limits,
            names=[slot],
            relay_slots=[slot],
            sinks=relay.sinks,
            metrics=SlotMetrics(relay.metrics.registry, limits=limits, names=[slot]),
            consumer=lambda: [(slot, finding) for finding in relay.findings()],
            # Normal before `cdc init`. Once a position is stored, the relay itself
            # reports a missing slot.
            may_lack=lambda: not relay.has_begun(),
        )

    @override
    async def poll(self) -> View:
        """Sample the slot and, while the relay is halted, find its oldest event."""
        view, metrics = await super().poll(), self._relay_metrics
        halt = metrics.halt
        if halt is None or halt.state not in _RESUMABLE:
            await self._unread.close()
            self._unread = UnreadEvents(self._config)
            metrics.oldest_unread_at_s = None
        elif time.monotonic() - halt.since_s >= _SEARCH_AFTER_S:
            try:
                await self._unread.search(metrics.confirmed_lsn)
            except SlotError as exc:
                await self._unread.close()
                _log.debug("slots_not_read", reason=str(exc))
            if metrics.halt and metrics.halt.since_s == halt.since_s:
                metrics.oldest_unread_at_s = self._unread.oldest_at_s
        return view

    @override
    async def close(self) -> None:
        """Close the connections; the next poll opens them again."""
        await self._unread.close()
        await super().close()

    def findings(self) -> list[Finding]:
        """Return the slot's alarms, except inactivity, which the relay explains."""
        return [
            Finding(one.kind, one.level, one.text, one.remedy)
            for one in (self.latest.alarms if self.latest else ())
            if one.kind is not Kind.INACTIVE
        ]

    def sections(self) -> list[Section]:
        """Return what the status page shows of the slot."""
        return own_slot(self.latest, self._page_limits, self._slot)


def own_slot(view: View | None, limits: Limits, slot: str) -> list[Section]:
    """Return the sections of the status page for one slot."""
    if view is not None and view.reading is None:
        note = f"cannot be read: {view.error}"
        return [Section(title=f"Slot {slot}", note=note, figures=[])]
    return slot_sections(view, limits, [slot])
