"""What a seed decides: the two consumers, the faults and the events.

It does not decide their timing, so a failure may need several runs to appear again.
"""

# ruff: noqa: S311 - test cases, not secrets
from random import Random
from typing import NamedTuple
from uuid import UUID

from tests.histories.checker import HANDLED_TYPES, Event

DRIVERS = ("psycopg", "async psycopg", "asyncpg")
BATCH_SIZES = (1, 1, 7, 100)
FAULTS = (
    *("kill", "freeze", "rolling_update", "restart_broker"),
    *("database_outage", "stop_during_outage", "dependency_outage"),
)
BUG = "bug"
"""The cause of failure that is fixed only after the history's last check but one."""

_KEYS = 12


class Consumer(NamedTuple):
    """The database driver also decides whether the broker's client is asynchronous.

    ``release`` names a folder in ``tests/released``; by default it is the current code.
    """

    driver: str
    batch_size: int
    release: str = ""


class History(NamedTuple):
    seed: int
    consumers: tuple[Consumer, Consumer]
    faults: tuple[str, ...]
    attempts: int = 3

    @classmethod
    def draw(cls, seed):
        """Return a history with every fault, in an order of its own."""
        chance = Random(seed)
        first, second = (
            Consumer(chance.choice(DRIVERS), chance.choice(BATCH_SIZES))
            for _ in range(2)
        )
        faults = tuple(chance.sample(FAULTS, len(FAULTS)))
        # With a thousand attempts, an event that fails is never parked.
        return cls(seed, (first, second), faults, chance.choice([1, 3, 3, 1000]))


class Traffic:
    """An endless series of events on a few busy keys.

    Some are duplicates, some have a type without a handler, and some fail the first
    time that a process sees them.
    """

    def __init__(self, seed):
        self._chance = Random(seed)
        self._keys = [f"order {number}" for number in range(_KEYS)]
        self._made = []

    def events(self, count):
        return [self._next() for _ in range(count)]

    def failing(self, cause):
        """Return an event for each kind of error, and others that wait behind it."""
        events = []
        for error in ("python", "sql", "permanent"):
            at = self._chance.randrange(_KEYS)
            key = self._keys[at]
            events += [self._event(key, "Placed", cause=cause, error=error)]
            events += [self._event(key, "Paid"), *self.events(3)]
            if cause == BUG:  # or all keys would soon be blocked
                self._keys[at] = f"order {len(self._made)}é"
        return events

    def _next(self):
        draw, key = self._chance.random(), self._chance.choice(self._keys)
        if draw < 0.04 and self._made:
            return self._chance.choice(self._made[-100:])
        if draw < 0.08:
            return self._event(key, "Viewed")
        kind = self._chance.choice(HANDLED_TYPES)
        return self._event(key, kind, is_flaky=draw < 0.09)

    def _event(self, key, kind, **payload):
        event_id = str(UUID(int=self._chance.getrandbits(128), version=4))
        self._made.append(Event(event_id, key, kind, {"n": len(self._made), **payload}))
        return self._made[-1]
