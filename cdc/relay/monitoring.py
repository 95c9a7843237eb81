"""How a running relay watches its source, in every state."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from cdc.metrics import RelayMetrics
    from slots.notify import AlarmSink
    from slots.page import Section
    from slots.state import Finding, Limits
    from slots.watch import View


class Monitoring(NamedTuple):
    """What the relay gives to the watch over its source.

    Attributes:
        findings: returns what the relay itself has to report.
        has_begun: tells whether the source must exist by now.

    """

    metrics: RelayMetrics
    limits: Limits
    sinks: Sequence[AlarmSink]
    findings: Callable[[], Sequence[Finding]]
    has_begun: Callable[[], bool]


class SourceWatch(Protocol):
    """Samples a source for alarms, metrics and the status page."""

    latest: View | None

    async def poll(self) -> object:
        """Take one sample; a failure raises an alarm, not an error."""

    def findings(self) -> list[Finding]:
        """Return the current alarms, as evidence of the relay's health."""

    def sections(self) -> list[Section]:
        """Return what the status page shows of the source."""

    async def stand_down(self) -> None:
        """Forget all alarms: another relay leads, and reports them."""

    async def close(self) -> None:
        """Close the connection."""
