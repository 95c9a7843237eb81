"""What is known about a history once it has been played."""

from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from tests.simulation.consumer.plan import Event, Plan


@dataclass
class Call:
    """One call of the handler.

    Attributes:
        overtaken: the earlier events of its key that it should have waited for.

    """

    event: Event
    instance: str
    is_retry: bool
    overtaken: list[str]
    began: float
    ended: float = inf


class Sample(NamedTuple):
    """A look from outside, taken each second.

    Attributes:
        state: what the first instance reports.
        backlog: how many messages the broker has yet to deliver.
        finished: how many events are applied or stored.

    """

    at: float
    state: str | None
    backlog: int
    finished: int


@dataclass(kw_only=True)
class Outcome:
    """``violation`` is the first broken rule with its details, or None.

    Attributes:
        pauses: when each of the operator's pauses was stored, and when it ended.
        longest_silence_s: on Kafka, the most time between two polls.
        trace: its lines, if they were asked for.

    """

    plan: Plan
    violation: tuple | None
    calls: list[Call]
    samples: list[Sample]
    pauses: list[tuple[float, float]]
    longest_silence_s: float
    trace: list[str] = field(default_factory=list)

    def __str__(self):
        details = " ".join(map(str, self.violation or ["no violation"]))
        return f"seed {self.plan.seed} on {self.plan.broker}: {details}"
