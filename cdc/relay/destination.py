"""Decides how long a relay may stand by for a leader that publishes somewhere else.

Such a standby is either the leader's replacement in a rolling update, or a second
service that reuses its name and would divert its events. Only time tells them apart: a
rolling update stops the leader soon after the standby is ready.
"""

from __future__ import annotations

import hashlib
import math
from enum import Enum, auto
from typing import Final, NamedTuple, Self

HANDOVER_S: Final = 300.0
"""The default time for a rolling update to stop the leader."""


class Destination(NamedTuple):
    """Digests of a relay's sink address and topic template.

    Relays of different releases compare them, so the digested text must not change.
    """

    sink: int
    topics: int

    @classmethod
    def of(cls, sink: str, topics: str) -> Self:
        """Return the digests, each of which fits a Postgres ``int4``."""
        return cls(_digest(sink), _digest(topics))


class Stored(Enum):
    """What a relay's own position store holds under the leader's name."""

    NOTHING = auto()
    POSITION = auto()
    POSITION_IN_SINK = auto()
    """The sink itself has the position, so another address is only an alias for it."""


def is_same_sink(ours: Destination, leaders: Destination, stored: Stored) -> bool:
    """Return whether a relay publishes to the leader's sink, under any address."""
    return ours.sink == leaders.sink or stored is Stored.POSITION_IN_SINK


def standby_limit_s(
    ours: Destination, leaders: Destination, stored: Stored, handover_s: float | None
) -> float | None:
    """Return how long a relay may stand by; None if it has the leader's destination.

    ``handover_s`` is the value of ``CDC_HANDOVER_S``, where 0 means no limit.
    """
    has_sink = is_same_sink(ours, leaders, stored)
    if has_sink and ours.topics == leaders.topics:
        return None
    if handover_s is not None:
        return handover_s or math.inf
    # Without the leader's position, a takeover would also drop its record of gaps.
    return HANDOVER_S if has_sink or stored is not Stored.NOTHING else 0.0


def _digest(text: str) -> int:
    digest = hashlib.sha256(text.encode(errors="surrogateescape")).digest()
    return int.from_bytes(digest[:4], "big") >> 1
