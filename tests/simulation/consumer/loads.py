"""Long histories of one instance under load, which ``timing.py`` judges too."""

from dataclasses import dataclass
from random import Random

from tests.simulation.consumer.plan import Event, Fault, Plan

STALLED = "new-0"
OUTAGE_AT = 5


@dataclass(frozen=True, kw_only=True)
class Load:
    """The defaults describe a healthy backlog.

    Attributes:
        per_s: the rate of live traffic; 0 for a backlog.
        work_s: the usual duration of a handler.
        failing: the share of the events whose first attempt fails.
        stall_s: for how long the first event raises TransientError.
        is_stall_stored: whether that event fails first, and so stalls in its retries.
        outage_s: for how long the database is down, from the fifth second on.
        parked: how many events are parked at the start, for keys of their own.
        retry_s: the duration of their handler.
        pause_s: for how long an operator pauses the consumer.
        pause_at: when that begins; with 0, the instance starts paused.

    """

    seed: int = 0
    is_async: bool = False
    concurrency: int = 4
    events: int = 200
    keys: int = 20
    per_s: float = 0
    work_s: float = 0.1
    failing: float = 0
    stall_s: float = 0
    is_stall_stored: bool = False
    outage_s: float = 0
    parked: int = 0
    retry_s: float = 0.1
    rebalances: int = 0
    pause_s: int = 0
    pause_at: float = 0

    def plan(self):
        chance = Random(self.seed)  # noqa: S311
        return Plan(
            seed=self.seed,
            instances=({"concurrency": self.concurrency},),
            inbox=frozendict(park_key=False),
            is_async=self.is_async,
            load=self,
            events=(*self._parked_events(), *self._new_events(chance)),
            faults=tuple(self._faults(chance)),
        )

    def _parked_events(self):
        for number in range(self.parked):
            key = f"old-{number // 4}"
            yield Event(id=f"parked-{number}", key=key, at=None, work_s=self.retry_s)

    def _new_events(self, chance):
        at = 0
        for number in range(self.events):
            is_stalled = number == 0 and self.stall_s > 0
            fails = (
                self.is_stall_stored if is_stalled else chance.random() < self.failing
            )
            yield Event(
                id=f"new-{number}",
                key=str(chance.randrange(self.keys)),
                at=at,
                work_s=self.work_s,
                troubles=("fails",) if fails else (),
                stalls_until=self.stall_s if is_stalled else 0,
            )
            at += chance.expovariate(self.per_s) if self.per_s else 0

    def _faults(self, chance):
        if self.outage_s:
            yield Fault("no_database", OUTAGE_AT, self.outage_s)
        if self.pause_s:
            yield Fault("pause", self.pause_at or -0.1, self.pause_s)
        for _ in range(self.rebalances):
            yield Fault("rebalance", chance.uniform(0, 20))


def load_of(seed):
    chance = Random(f"load {seed}")  # noqa: S311

    def sometimes(*values):
        return chance.choice(values) if chance.random() < 0.4 else 0

    work_s = chance.choice([0.002, 0.1, 0.1, 3])
    return Load(
        seed=seed,
        is_async=chance.random() < 0.5,
        concurrency=chance.choice([1, 2, 4, 16]),
        events=chance.choice([30, 60] if work_s > 1 else [60, 60, 300]),
        keys=chance.choice([1, 3, 20, 1000]),
        per_s=sometimes(3, 20),
        work_s=work_s,
        failing=sometimes(0.02, 0.2),
        stall_s=sometimes(5, 100),
        outage_s=sometimes(3, 80),
        parked=sometimes(5, 40),
        retry_s=chance.choice([0.01, 5]),
        rebalances=sometimes(1, 4),
        pause_s=sometimes(8, 40),
        pause_at=chance.choice([0, 1, 4.9, 12]),
    )
