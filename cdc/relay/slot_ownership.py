"""Whether the server still holds a slot for our connection, asked without waiting.

A process that was frozen, a machine that slept and an event loop that hung wake up in
the middle of what they were doing, and by then another relay may have the slot. Two
signs tell at once: the server has closed the connection, or it must have, because it
has heard nothing from us for ``wal_sender_timeout``.
"""

from __future__ import annotations

import math
import select
import time
from typing import Final

from cdc.errors import StreamLost

_CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""Runs on while the machine sleeps; on Linux the monotonic clock does not."""

_HUNG_UP: Final = getattr(select, "POLLRDHUP", 0)


class HeldSlot:
    """Knows until when a slot cannot have been given to anybody else.

    To be made when the stream has begun.

    Args:
        descriptor: of the replication connection's socket.
        timeout_s: the server's ``wal_sender_timeout``; 0 is for ever.

    """

    def __init__(self, descriptor: int, timeout_s: float) -> None:
        self._timeout_s = timeout_s or math.inf
        self._held_until = _now() + self._timeout_s
        self._poll = select.poll()
        self._poll.register(descriptor, _HUNG_UP)

    def heard_from_us(self) -> None:
        """Take note that the server has just been sent a word."""
        now = _now()
        # One that comes too late changes nothing: the slot is free by then.
        if now < self._held_until:
            self._held_until = now + self._timeout_s

    def check(self) -> None:
        """Raise StreamLost when somebody else may have the slot."""
        late_s = _now() - self._held_until
        if late_s >= 0:
            raise StreamLost(
                f"this relay was frozen: the server heard nothing from it for"
                f" {self._timeout_s + late_s:.0f} s and has released the slot",
                hint="none needed: unsent events are redelivered, in order",
            )
        if self._poll.poll(0):
            raise StreamLost("the server has closed the replication connection")


def _now() -> float:
    return time.clock_gettime(_CLOCK)
