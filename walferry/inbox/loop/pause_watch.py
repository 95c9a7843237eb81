"""What a loop knows about an operator's pause, which it looks up every two seconds.

A handler needs a recent answer that there is none. So none starts too early after a
restart or an outage, in which a pause may have begun or been extended.
"""

import time
from math import inf
from typing import Final

from walferry.inbox.operating.pausing import NOTICE_S

_LOOK_EVERY_S: Final = 2.0


class PauseWatch:
    """Takes in the results of the lookups.

    Attributes:
        look_at: when the next lookup is due.
        has_answer: whether any lookup has succeeded.
        is_paused: what the last such lookup has found.
        deadline: the pause's end as Unix time, or 0 without one. None unless the last
            lookup has succeeded, so that other instances can give a newer answer.
        error: why the last lookup has failed.

    """

    def __init__(self) -> None:
        self.look_at = -inf
        self.has_answer = self.is_paused = False
        self.deadline: float | None = None
        self.error: str | None = None
        self._free_until = self._ends_at = -inf

    def allows_handlers(self) -> bool:
        return time.monotonic() < self._free_until

    def is_overdue(self) -> bool:
        """Return whether only an error keeps a pause from ending."""
        return bool(self.error) and time.monotonic() > self._ends_at

    def note(self, left_s: float, at: float) -> None:
        """Take in a lookup that has returned at the monotonic time ``at``."""
        self.has_answer, self.error = True, None
        self.is_paused = left_s > 0
        self._ends_at = at + left_s
        self._free_until = -inf if self.is_paused else at + NOTICE_S
        self.deadline = round(time.time() + left_s) if self.is_paused else 0
        # Not at the deadline itself: all instances would then subscribe at once, which
        # reorders a RabbitMQ queue that has no single active consumer.
        self.look_at = at + _LOOK_EVERY_S

    def note_error(self, error: str) -> None:
        self.deadline, self.error = None, error
        self.look_at = time.monotonic() + _LOOK_EVERY_S
