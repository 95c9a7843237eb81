"""What a simulated consumer receives, and what goes wrong."""

import random
from dataclasses import dataclass


@dataclass(frozen=True)
class Scenario:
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
        rebalances: how often the broker revokes all unacknowledged messages.
        pause_s: for how long an operator pauses the consumer.
        pause_at: when that begins.

    """

    seed: int = 0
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
    pause_s: float = 0
    pause_at: float = 0


def scenario_of(seed):
    chance = random.Random(seed)  # noqa: S311

    def sometimes(*values):
        return chance.choice(values) if chance.random() < 0.4 else 0

    work_s = chance.choice([0.002, 0.1, 0.1, 3])
    return Scenario(
        seed=seed,
        concurrency=chance.choice([1, 2, 4, 16]),
        events=chance.choice([60, 150] if work_s > 1 else [60, 300, 1500]),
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
