"""Which parked events must stay in order with each other."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple, TypeAlias

Scope: TypeAlias = Callable[[str, Sequence[tuple[str, bytes | None]]], str]
"""A function that returns the group of events within which a sink orders each key.

It takes an event's topic and headers. For Kafka, the group is the topic. RabbitMQ keeps
an aggregate's events in order across several routing keys.
"""


def by_topic(topic: str, _headers: object) -> str:
    """Return the topic, which is the default scope within which a key is ordered."""
    return topic


class Keys:
    """A set of event keys, used to find the events that must stay in order.

    Each key is stored with its scope, usually the topic. A key whose scope is unknown
    matches every scope.

    Args:
        are_ordered: False if the events of a key are independent; the set stays empty.

    """

    def __init__(self, *, are_ordered: bool = True) -> None:
        self._topics: dict[bytes | None, set[str | None]] = {}
        self._are_ordered = are_ordered

    def __bool__(self) -> bool:
        return bool(self._topics)

    def add(self, head: ParkedHead) -> None:
        """Add an event's key, if it has one."""
        if head.key is not None and self._are_ordered:
            self._topics.setdefault(head.key, set()).add(head.topic)

    def has(self, head: ParkedHead) -> bool:
        """Return whether the set has an event's key, in the event's scope (topic).

        If so, the event must stay in order with one that was added. An unknown scope
        matches every scope.
        """
        if head.key not in self._topics:
            return False
        topics = self._topics[head.key]
        return head.topic is None or not topics.isdisjoint({head.topic, None})


class RetrySchedule:
    """Hands out the events that are due for a retry, in order within each key.

    The parking store's log may have them in another order: after a crash, an event can
    be parked later than events that follow it in the stream.

    Args:
        due: events by position. Each is removed when the log reaches it.

    Attributes:
        late: events that appear in the log before an earlier event of their key. They
            need another pass.

    """

    def __init__(self, due: dict[str, ParkedHead]) -> None:
        self._due = due
        self._waiting: dict[bytes | None, deque[str]] = {}
        for position in sorted(due):
            self._waiting.setdefault(due[position].key, deque()).append(position)
        self.late: dict[str, ParkedHead] = {}

    def take(self, position: str) -> ParkedHead | None:
        """Return an event if it is due and next in line for its key; else None."""
        head = self._due.pop(position, None)
        if head is None:
            return None
        waiting = self._waiting[head.key]
        if head.key is not None and waiting[0] != position:
            self.late[position] = head
            return None
        waiting.popleft()
        return head


class ParkedHead(NamedTuple):
    """The facts about a parked event that decide which other events it blocks.

    The relay keeps these in memory for every parked event. Equal ones share an
    instance.

    Attributes:
        topic: the scope in which the sink orders the event; None for a row that could
            not be mapped.
        key: None for an event that is not ordered.
        is_behind: it is parked only because an earlier event with its key is.

    """

    topic: str | None
    key: bytes | None
    is_behind: bool
