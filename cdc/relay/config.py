"""A relay's configuration, which ``wiring`` builds from the settings."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from cdc.parking.policy import ParkingSettings
from cdc.relay.reconnect_backoff import RetryPolicy
from cdc.settings.polling import PollingSettings

if TYPE_CHECKING:
    from cdc.outbox import EventMapping
    from cdc.parking.policy import Policy
    from cdc.relay.destination import Destination
    from cdc.table.catalog.source_config import SourceConfig
    from slots.postgres import Target


@dataclass(frozen=True, slots=True, kw_only=True)
class RelayConfig:
    """A relay's identity, source and limits.

    Attributes:
        name: identifies the relay across restarts and clusters.
        target: the source's connection parameters.
        source: slot, plugin, publication, tables and columns.
        mapping: how rows become events.
        first_snapshot: whether the first start publishes the rows already in the
            outbox.
        status_interval_s: the longest time between status updates.
        window_bytes: the limit on the size of events in flight.
        grace_s: how long a shutdown waits for acknowledgements.
        on_refused: the policy for an event that cannot be delivered.
        parks_key: later events with the key of a parked one are parked, too.
        destination: hashes of the sink's address and topic settings. A standby compares
            its own hashes with the leader's.
        handover_s: how long a standby waits before it fails, if the leader publishes to
            a different destination.
        keep_s: the age at which the relay deletes published rows; None to keep them.
        retry: the backoff and the startup timeout of a recovery.
        accepts_older_timeline: an operator has confirmed that a server on an older
            timeline is a restored backup, and not the old primary.

    """

    name: str
    target: Target
    source: SourceConfig
    mapping: EventMapping
    first_snapshot: bool = False
    status_interval_s: float = 10.0
    window_bytes: int = 32 << 20
    grace_s: float = 10.0
    on_refused: Policy = "stop"
    parks_key: bool = True
    polling: PollingSettings = field(default_factory=PollingSettings)
    destination: Destination | None = None
    handover_s: float | None = None
    keep_s: float | None = None
    retry: RetryPolicy = field(default_factory=RetryPolicy)
    accepts_older_timeline: bool = False

    @property
    def parking(self) -> ParkingSettings:
        """The settings that concern rejected events."""
        return ParkingSettings(
            self.name,
            self.mapping,
            self.on_refused,
            self.parks_key,
        )
