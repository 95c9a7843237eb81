"""Decides whether a relay delivers, and when a person must hear that it does not.

This is the counterpart of the Prometheus rules WalferryNoLeader and WalferryEventsWait.
They are one alarm here, because a failing relay moves between the two, and its leader
and standby see the same outage differently. Does no I/O.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from cdc.relay_states import OPERATOR, State
from slots.errors import runbook
from slots.state import Level
from slots.state.limits import show_seconds

if TYPE_CHECKING:
    from cdc.relay.health import Problem

_LATE_SHARE: Final = 1 / 3
"""An event is late after this share of the paging delay: a minute by default."""

_STEADY_SHARE: Final = 1 / 18
"""A stream counts after 10 s by default, since one in a crash loop runs briefly too."""

INVESTIGATE: Final = "`cdc status` shows the cause and the next step"


@dataclass(frozen=True, slots=True, kw_only=True)
class Sample:
    """What a relay process is doing at one moment.

    Attributes:
        sessions: how many streams it has started.
        oldest_event_s: the age of the oldest event that is not acknowledged.
        obstacle: what keeps it from delivering, if it knows.
        runbook: the link for that obstacle, if it has one.

    """

    state: State
    sessions: int = 0
    acknowledged_events: int = 0
    oldest_event_s: float = 0.0
    obstacle: Problem | None = None
    runbook: str = ""


class Incident(NamedTuple):
    """The alarm that delivery has stopped."""

    level: Level
    detail: str
    remedy: str
    runbook: str


class DeliveryWatch:
    """Follows one process through successive samples.

    Attributes:
        is_delivering: whether it is the leader, and no event is late.
        incident: stays until this process or another is seen to deliver.

    """

    def __init__(self, page_after_s: float, now_s: float) -> None:
        self._page_after_s = page_after_s
        self.late_s = page_after_s * _LATE_SHARE
        self.steady_s = page_after_s * _STEADY_SHARE
        self._previous = Sample(state=State.STARTING)
        self._sampled_at = self._entered_at = now_s
        self._stuck_at = -math.inf
        self._failing_s = self._late_for_s = 0.0
        self._has_delivered = False
        self.is_delivering = False
        self.incident: Incident | None = None

    @property
    def is_in_doubt(self) -> bool:
        """Whether it would help to know if another process delivers."""
        has_trouble = self.incident is not None or self._failing_s > self.steady_s
        return has_trouble and self._previous.state is not State.STREAMING

    def observe(
        self, sample: Sample, now_s: float, *, other_delivers: bool | None = None
    ) -> None:
        """Take a sample. ``other_delivers`` is None if no other process is visible."""
        previous, self._previous = self._previous, sample
        # After a freeze or a suspend, another process may have led all along.
        elapsed_s, self._sampled_at = min(now_s - self._sampled_at, self.late_s), now_s
        if (sample.state, sample.sessions) != (previous.state, previous.sessions):
            self._entered_at = now_s
        if sample.state is State.STUCK:
            self._stuck_at = now_s
        is_late = sample.oldest_event_s >= self.late_s
        self._late_for_s = self._late_for_s + elapsed_s if is_late else 0.0
        self.is_delivering = self._delivers(sample, previous, now_s)
        self._has_delivered |= self.is_delivering
        # Failing relays take turns with the lock, so a short time as the standby proves
        # nothing. After the paging delay, a failing leader raises its own alarm.
        is_relieved = sample.state is State.STANDBY and (
            now_s - self._entered_at >= self._page_after_s
            if other_delivers is None
            else other_delivers
        )
        if self.is_delivering or is_relieved:
            self._failing_s, self.incident = 0.0, None
        elif sample.state not in (State.STANDBY, State.DRAINING):
            self._failing_s += elapsed_s
            self._judge(sample, other_delivers=bool(other_delivers))

    def report(self, incident: Incident) -> None:
        """Raise the alarm now, unless it is already more severe."""
        if self.incident is None or incident.level >= self.incident.level:
            self.incident = incident

    def _delivers(self, sample: Sample, previous: Sample, now_s: float) -> bool:
        if sample.oldest_event_s >= self.late_s or now_s - self._stuck_at < self.late_s:
            return False
        has_progressed = sample.acknowledged_events > previous.acknowledged_events
        if has_progressed and self._has_delivered and self.incident is None:
            return True  # however often it reconnects
        # An event from before this stream may be the one that ended the last.
        needed_s = max(self.steady_s, sample.oldest_event_s)
        return sample.state is State.STREAMING and now_s - self._entered_at >= needed_s

    def _judge(self, sample: Sample, *, other_delivers: bool) -> None:
        level, has_lasted = Level.CRITICAL, self._failing_s >= self._page_after_s
        if sample.state in OPERATOR:
            detail, section = "the relay has stopped", "walferryslotconsumer"
            # After a major upgrade, the operator is about to run `cdc recover`.
            if sample.state is State.POSITION_MISMATCH and not has_lasted:
                level = Level.WARNING
        elif has_lasted and sample.state is not State.STREAMING:
            detail = f"the relay has not delivered for {show_seconds(self._failing_s)}"
            section = "walferrynoleader"
        elif self._late_for_s >= self._page_after_s:
            detail = f"events have waited for {show_seconds(sample.oldest_event_s)}"
            section = "walferryeventswait"
        else:
            return
        remedy = INVESTIGATE
        if obstacle := sample.obstacle:
            detail, remedy = f"{detail}: {obstacle.reason}", obstacle.remedy or remedy
        incident = Incident(level, detail, remedy, sample.runbook or runbook(section))
        if other_delivers:
            self.incident = beside_a_leader(incident)
        else:
            self.report(incident)


def beside_a_leader(incident: Incident) -> Incident:
    """Return the alarm of a process that fails while another one delivers."""
    detail = f"another process delivers, but in this one {incident.detail}"
    return incident._replace(level=Level.WARNING, detail=detail)
