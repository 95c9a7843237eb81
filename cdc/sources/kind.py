"""The interface between a source of events and the rest of the relay."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Protocol

from cdc.relay.supervisor import Recovery
from cdc.wiring import relay_of

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from cdc.parking.delivery import Parking
    from cdc.recovery.assessment import RecoveryAssessment
    from cdc.recovery.progress import Progress
    from cdc.recovery.publisher import RowPublisher
    from cdc.relay.attempt import Attempt
    from cdc.relay.monitoring import Monitoring, SourceWatch
    from cdc.relay.source_probe import SourceProbe
    from cdc.relay.source_setup import SourceSetup
    from cdc.relay.teardown import StoppedRelay, Teardown
    from cdc.relay_states import State
    from cdc.runtime_state import RuntimeState
    from cdc.settings import Settings
    from cdc.sinks import PositionStore, Sink
    from slots.lsn import Lsn


class AutomaticRecovery(Recovery, Protocol):
    """A recovery that the relay runs by itself between two sessions.

    An example is replacing a lost slot and publishing the missed rows from the table.
    The recovery takes the relay's lock, and stores positions as a new leader would.
    """

    @property
    def term(self) -> int | None:
        """The fencing token that this recovery writes with each stored position.

        Each new leader uses a higher token. The value is None until the recovery has
        stored a position.
        """
        ...


class SourceKind(ABC):
    """Creates everything that depends on how the outbox is read.

    To add a source, subclass this in a new folder and see ``registry``.
    """

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.config = relay_of(settings)

    @abstractmethod
    def session(
        self,
        sink: Sink,
        runtime: RuntimeState,
        *,
        on_state: Callable[[State, str], None],
        parking: Parking,
    ) -> Attempt:
        """Create one attempt to connect and publish; each retry gets a new one."""

    @abstractmethod
    def watch(self, monitoring: Monitoring) -> SourceWatch:
        """Create the monitor that raises this source's alarms."""

    @abstractmethod
    def setup(self) -> SourceSetup:
        """Return this source's part of ``cdc check`` and ``cdc init``."""

    @abstractmethod
    def probe(self) -> SourceProbe:
        """Return the read-only queries for status, audit, trace and prune."""

    @abstractmethod
    async def diagnose(
        self, positions: PositionStore, bounds: Mapping[str, str], *, skips: bool
    ) -> RecoveryAssessment:
        """Find out whether the relay can continue from its stored position.

        This is safe while the relay runs. ``bounds`` holds the options, such as
        ``--since``, that select the rows to recover. ``skips`` is ``--skip-missing``.
        """

    @abstractmethod
    async def adopt(
        self, positions: PositionStore, accept_gap: Lsn | None
    ) -> list[str]:
        """Run ``cdc adopt``: make the stored position agree with the server.

        Returns a line to print for each action.
        """

    @abstractmethod
    async def accept_losses(self, positions: PositionStore) -> list[str]:
        """Clear the alarms for lost events, under the relay's lock.

        This is ``cdc adopt --accept-losses``. Returns the lines to print.
        """

    @abstractmethod
    async def replay_unproven(self, run: RowPublisher) -> Progress:
        """Run ``cdc replay --unproven``: publish rows that may have been missed."""

    @abstractmethod
    async def plan_removal(self, relay: StoppedRelay, teardown: Teardown) -> None:
        """Add this source's objects, such as a slot, to what ``cdc destroy`` removes.

        Every source is asked, because a relay may have used several.
        """

    def extra_records(self) -> Mapping[str, str]:
        """Describe each extra key that this source writes to the position store."""
        return {}

    def automatic_recovery(
        self, sink: Sink, failure: Exception
    ) -> AutomaticRecovery | None:
        """Return the recovery that may run without an operator, if there is one."""
        del sink, failure
        return None
