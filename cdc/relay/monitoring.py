"""The interface through which a relay monitors its source, even when not streaming."""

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
    """The relay's metrics, limits and callbacks that a :class:`SourceWatch` uses.

    Attributes:
        findings: returns the relay's own alarms.
        has_begun: returns whether startup is far enough that a missing slot is an
            alarm.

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
        """Clear all alarms, because another relay is the leader and reports them."""

    async def close(self) -> None:
        """Close the connection."""
