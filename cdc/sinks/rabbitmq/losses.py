"""Records the queues and streams that disappear after events were published to them.

A publisher cannot see the queues behind an exchange. Its only evidence is that the
broker returns a message on a route that used to lead to a queue.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

import structlog

from cdc.position.record import LostTopic
from cdc.sinks.rabbitmq.destination import described, named_exchange

if TYPE_CHECKING:
    from collections.abc import Iterable

_MAX_ROUTES: Final = 10_000
_MAX_LOSSES: Final = 20
"""Losses are stored with the position, and one queue may have had many routes."""

_log = structlog.get_logger("cdc.sinks.rabbitmq")


class Losses:
    """The queues and streams that have disappeared. Kept across reconnects.

    Attributes:
        found: when each loss was noticed, in Unix milliseconds, by its description.

    """

    def __init__(self) -> None:
        self.found: dict[str, int] = {}
        self._routed: set[str] = set()

    def routed(self, routes: Iterable[str]) -> None:
        """Note routes on which a queue has accepted a message."""
        if len(self._routed) >= _MAX_ROUTES:
            self._routed.clear()
        self._routed.update(routes)

    def returned(self, route: str) -> None:
        """Report an unroutable message, if its route had a queue before."""
        if route in self._routed:
            self._routed.remove(route)
            is_queue = named_exchange(route) == ""
            self.report(("" if is_queue else "the queue for ") + described(route))

    def report(self, what: str) -> None:
        """Record and log that a queue or stream has disappeared."""
        loss = LostTopic(what, time.time_ns() // 1_000_000)
        self.found[what] = loss.at_ms
        if len(self.found) > _MAX_LOSSES:
            del self.found[min(self.found, key=self.found.__getitem__)]
        _log.error("topic_lost", topic=what, reason="is gone", remedy=loss.remedy)
