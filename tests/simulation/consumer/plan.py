"""What happens in a history: the service's setup, its events, and the faults."""

from dataclasses import dataclass
from datetime import UTC, datetime
from enum import StrEnum, auto
from math import inf
from typing import NamedTuple

EPOCH = 1_700_000_000
"""The Unix time at which the instances start. All other times count from there."""


def timestamp(at):
    return datetime.fromtimestamp(EPOCH + at, UTC).isoformat()


class Step(StrEnum):
    """A moment at which an instance waits, so that anything else can happen."""

    BORROW = auto()  # a connection from the pool
    STATEMENT = auto()
    RESULT = auto()
    COMMIT = auto()
    COMMITTED = auto()  # the reply is on its way
    HANDLER = auto()  # of a new message
    FAILURE = auto()  # that handler is about to raise
    RETRY = auto()  # the handler of a stored message
    RETRY_FAILURE = auto()
    REQUEST = auto()  # to the broker
    ANSWER = auto()


@dataclass(frozen=True, kw_only=True)
class Event:
    """An event, and what its handler does.

    Attributes:
        at: when it is sent; None if it is already parked at the start.
        type: ``Placed`` has a handler, ``Held`` gets one with a later release, and
            ``Ignored`` never does.
        work_s: the usual duration of its handler.
        troubles: how its first calls end: ``fails``, ``permanent``, ``transient``, or
            ``kills``, which ends the process.
        stalls_until: until then, the calls after those raise TransientError at once.

    """

    id: str
    key: str
    at: float | None
    topic: str = "orders"
    type: str = "Placed"
    work_s: float = 0
    troubles: tuple[str, ...] = ()
    stalls_until: float = -inf

    def record(self, *, is_replay=False):
        time_header = "cdc.created" if is_replay else "cdc.committed"
        headers = {"id": self.id, "type": self.type, time_header: timestamp(self.at)}
        return Record(self, headers)


class Record(NamedTuple):
    """An event as the relay sends it."""

    event: Event
    headers: dict[str, str]


@dataclass(frozen=True)
class Fault:
    """Something that goes wrong, or that an operator does.

    Attributes:
        kind: the method of ``Faults`` that describes it.
        seconds: how long it lasts.
        step: from ``at`` on, it waits for an instance to take such a step.
        lag_s: how much longer that step then takes.

    """

    kind: str
    at: float
    seconds: float = 0
    step: Step | None = None
    lag_s: float = 0


@dataclass(frozen=True, kw_only=True)
class Plan:
    """The defaults describe one healthy instance on Kafka.

    Attributes:
        seed: decides what the plan leaves open, such as the duration of each step.
        instances: the options of each instance's ``run()``.
        inbox: the options of their ``Inbox``.
        since: the time that it gets as ``since``, if any.
        is_async: whether they use asyncio.
        has_low_limits: whether limits such as that of 500 waiting events are 2, so
            that a short history reaches them.
        is_cooperative: whether a rebalance leaves confluent-kafka its partitions.
        latency_s: the mean duration of a step.
        late_share: the share of the steps that take up to three seconds instead.
        is_pool_checked: whether the pool replaces dead connections before their use.
        pool_wait_s: how long the pool waits for the database in an outage.
        reconnect_s: how long it may take to notice that the database is back.
        operator_s: how long the operator takes to react to a loss.
        accepts_loss: whether the operator then gives the lost events up.
        load: the ``Load`` that the plan stands for, if any.

    """

    seed: int = 0
    broker: str = "kafka"
    instances: tuple[dict, ...] = ({},)
    inbox: frozendict = frozendict()
    since: int | None = None
    is_async: bool = False
    has_low_limits: bool = False
    partitions: int = 1
    is_cooperative: bool = False
    latency_s: float = 0.0002
    late_share: float = 0
    is_pool_checked: bool = True
    pool_wait_s: float = 0
    reconnect_s: float = 0.05
    operator_s: float = 1
    accepts_loss: bool = False
    load: object = None
    events: tuple[Event, ...] = ()
    faults: tuple[Fault, ...] = ()

    @property
    def park_key(self):
        return self.inbox.get("park_key", True)

    @property
    def topics(self):
        return sorted({event.topic for event in self.events})

    def wants(self, event):
        """Return whether an event is for the handler."""
        is_too_old = self.since is not None and event.at < self.since
        return event.type != "Ignored" and not is_too_old

    def has_fault(self, kind):
        return any(fault.kind == kind for fault in self.faults)

    def has_trouble(self, *names):
        return any(name in event.troubles for event in self.events for name in names)

    def has_option(self, name):
        return any(name in options for options in self.instances)
