"""Connects the slot source to the relay and its commands."""

from __future__ import annotations

from typing import TYPE_CHECKING

from typing_extensions import override

from cdc.recovery.progress import ProgressLog
from cdc.relay.accept_losses import accept_losses
from cdc.sources.kind import SourceKind
from cdc.sources.slot.adopt import adopt
from cdc.sources.slot.automatic_resnapshot import automatic_request
from cdc.sources.slot.lease import lead
from cdc.sources.slot.probe import SlotProbe
from cdc.sources.slot.replay import replay_unproven
from cdc.sources.slot.resnapshot import Resnapshot
from cdc.sources.slot.session import Session
from cdc.sources.slot.setup import ReplicationSetup
from cdc.sources.slot.watch import SlotWatch

if TYPE_CHECKING:
    from collections.abc import Callable

    from cdc.metrics import RelayMetrics
    from cdc.parking.delivery import Parking
    from cdc.recovery.progress import Progress
    from cdc.recovery.publisher import RowPublisher
    from cdc.relay.attempt import Attempt
    from cdc.relay.monitoring import Monitoring, SourceWatch
    from cdc.relay.source_probe import SourceProbe
    from cdc.relay.source_setup import SourceSetup
    from cdc.relay.supervisor import Recovery
    from cdc.relay_states import State
    from cdc.sinks import PositionStore, Sink
    from slots.lsn import Lsn


class SlotSource(SourceKind):
    """``CDC_SOURCE=slot``."""

    @override
    def session(
        self,
        sink: Sink,
        metrics: RelayMetrics,
        *,
        on_state: Callable[[State, str], None],
        parking: Parking,
    ) -> Attempt:
        return Session(self.config, sink, metrics, on_state=on_state, parking=parking)

    @override
    def watch(self, monitoring: Monitoring) -> SourceWatch:
        return SlotWatch(self.config, monitoring)

    @override
    def setup(self) -> SourceSetup:
        return ReplicationSetup(self.config)

    @override
    def probe(self) -> SourceProbe:
        return SlotProbe(self.config)

    @override
    async def adopt(
        self, positions: PositionStore, accept_gap: Lsn | None
    ) -> list[str]:
        return await adopt(self.config, positions, accept_gap=accept_gap)

    @override
    async def accept_losses(self, positions: PositionStore) -> list[str]:
        async with lead(self.config, positions) as lease:
            return await accept_losses(lease, positions, lease.position())

    @override
    async def replay_unproven(self, run: RowPublisher) -> Progress:
        return await replay_unproven(run)

    @override
    def automatic_recovery(self, sink: Sink, failure: Exception) -> Recovery | None:
        request = automatic_request(self.settings, failure)
        if request is None:
            return None
        return Resnapshot(self.config, sink, request, ProgressLog())
