"""The watch over a relay's own slot."""

from __future__ import annotations

from typing import TYPE_CHECKING

from slots.metrics import SlotMetrics
from slots.page import Section, slot_sections
from slots.watch import View, Watch

if TYPE_CHECKING:
    from cdc.relay.leadership import RelayConfig
    from cdc.relay.monitoring import Monitoring
    from slots.state import Limits


class SlotWatch(Watch):
    """The :class:`~cdc.relay.monitoring.SourceWatch` of a replication slot."""

    def __init__(self, config: RelayConfig, relay: Monitoring) -> None:
        self._slot = slot = config.source.slot
        self._page_limits = limits = relay.limits
        super().__init__(
            config.target,
            limits=limits,
            names=[slot],
            relay_slots=[slot],
            sinks=relay.sinks,
            metrics=SlotMetrics(relay.metrics.registry, limits=limits, names=[slot]),
            consumer=lambda: [(slot, finding) for finding in relay.findings()],
            # Before `cdc init`; where a position is stored the relay says what is lost.
            may_lack=lambda: not relay.has_begun(),
        )

    def sections(self) -> list[Section]:
        """Return what the status page shows of the slot."""
        return own_slot(self.latest, self._page_limits, self._slot)


def own_slot(view: View | None, limits: Limits, slot: str) -> list[Section]:
    """Return the sections of the status page for one slot."""
    if view is not None and view.reading is None:
        note = f"cannot be read: {view.error}"
        return [Section(title=f"Slot {slot}", note=note, figures=[])]
    return slot_sections(view, limits, [slot])
