"""The interface through which a relay monitors its source, even when not streaming."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Protocol

from slots.state import Finding, Kind, Level
from slots.state.limits import parse_age_threshold, show_seconds

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from prometheus_client import CollectorRegistry

    from cdc.relay.config import RelayConfig
    from cdc.runtime_state import RuntimeState
    from slots.notify import AlarmSink
    from slots.page import Section
    from slots.state import Limits
    from slots.watch import View


class Monitoring(NamedTuple):
    """The relay's state, limits and callbacks that a :class:`SourceWatch` uses.

    Attributes:
        registry: where the source's own metrics are registered.
        findings: returns the relay's own alarms.
        has_begun: returns whether startup is far enough that a missing slot is an
            alarm.
        is_recovering: returns whether the relay replaces a lost slot by itself.

    """

    runtime: RuntimeState
    registry: CollectorRegistry
    limits: Limits
    sinks: Sequence[AlarmSink]
    findings: Callable[[], Sequence[Finding]]
    has_begun: Callable[[], bool]
    is_recovering: Callable[[], bool]


def backlog_alarm(
    config: RelayConfig, waiting: str, age_s: float, active: Sequence[Finding]
) -> list[Finding]:
    """Return the alarm for events that have waited too long; empty if there is none.

    ``waiting`` starts the alarm's text, as in "3 events are". ``age_s`` is the age of
    the oldest event. ``active`` holds the current alarms, for hysteresis.
    """
    was = max(
        (alarm.level for alarm in active if alarm.kind is Kind.BACKLOG),
        default=Level.OK,
    )
    level = parse_age_threshold(config.polling.backlog_age).level(age_s, was)
    text = f"{waiting} waiting, the oldest for {show_seconds(age_s)}"
    remedy = "they are safe in the outbox; `cdc status` shows what delays them"
    return [Finding(Kind.BACKLOG, level, text, remedy)] if level else []


class SourceWatch(Protocol):
    """Monitors a relay's event source for alarms, metrics and the status page."""

    latest: View | None

    async def poll(self) -> object:
        """Read the source's current state once.

        A failure raises no exception. If it persists, it is reported as an alarm.
        """

    def findings(self) -> list[Finding]:
        """Return the current alarms, as evidence of the relay's health."""

    def sections(self) -> list[Section]:
        """Return what the status page shows of the source."""

    async def stand_down(self) -> None:
        """Clear all alarms, because another relay is the leader and reports them."""

    async def close(self) -> None:
        """Close the connection."""
