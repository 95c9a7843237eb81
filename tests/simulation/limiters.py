"""The ways in which a receiver limits its load.

``admit(now, work_s)`` returns how long a request takes, or None to refuse it.
"""

import math
from collections import deque
from dataclasses import dataclass, field
from heapq import heapreplace


@dataclass
class Unlimited:
    counts_refusals = False
    period_s = 1

    def capacity(self, _work_s):
        return math.inf

    def admit(self, _now, work_s):
        return work_s

    def reset_s(self, _now):
        return 1


@dataclass
class Bucket(Unlimited):
    """nginx's ``limit_req`` with ``nodelay``, and most API gateways."""

    per_s: float
    burst: int
    _empty_at = 0

    def capacity(self, _work_s):
        return self.per_s

    def admit(self, now, work_s):
        if self.reset_s(now) > 0:
            return None
        self._empty_at = max(self._empty_at, now) + 1 / self.per_s
        return work_s

    def reset_s(self, now):
        return self._empty_at - self.burst / self.per_s - now


@dataclass
class FixedWindow(Unlimited):
    """Flask-Limiter's default."""

    limit: int
    period_s: int
    _ends_at = _count = 0

    def capacity(self, _work_s):
        return self.limit / self.period_s

    def admit(self, now, work_s):
        if now >= self._ends_at:
            self._ends_at, self._count = now + self.period_s, 0
        self._count += 1
        return work_s if self._count <= self.limit else None

    def reset_s(self, now):
        return self._ends_at - now


@dataclass
class SlidingLog(FixedWindow):
    """Django REST framework's throttles."""

    _log: deque = field(default_factory=deque, repr=False)

    def admit(self, now, work_s):
        while self._log and self._log[0] <= now:
            self._log.popleft()
        if len(self._log) >= self.limit:
            self._ends_at = self._log[0]
            return None
        self._log.append(now + self.period_s)
        return work_s


@dataclass
class CountsRefusals(FixedWindow):
    """HAProxy's ``http_req_rate``: this period's requests, plus some of the last."""

    counts_refusals = True
    _previous = 0

    def admit(self, now, work_s):
        while now >= self._ends_at:
            self._previous, self._count = self._count, 0
            self._ends_at += self.period_s
        self._count += 1
        rate = self._count + int(self._previous * self.reset_s(now) / self.period_s)
        return work_s if rate <= self.limit else None


@dataclass
class Pool(Unlimited):
    """Refuses while all its database connections are busy."""

    size: int

    def __post_init__(self):
        self._free_at = [0] * self.size

    def capacity(self, work_s):
        return self.size / work_s

    def admit(self, now, work_s):
        if self._free_at[0] > now:
            return None
        heapreplace(self._free_at, now + work_s)
        return work_s


class Workers(Pool):
    """Queues requests, and runs even those that have timed out, as gunicorn does."""

    def admit(self, now, work_s):
        done_at = max(self._free_at[0], now) + work_s
        heapreplace(self._free_at, done_at)
        return done_at - now
