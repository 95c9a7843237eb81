"""Which parked events must stay in order with each other."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple, TypeAlias

Scope: TypeAlias = Callable[[str, Sequence[tuple[str, bytes | None]]], str]
"""Given a topic and headers, names the group within which a key is ordered."""


def by_topic(topic: str, _headers: object) -> str:
    """Return the usual scope of ordering."""
    return topic


class Keys:
    """Keys of events, each for one topic or several, or for any.

    Args:
        are_ordered: False where events of a key have nothing to do with each other.

    """

    def __init__(self, *, are_ordered: bool = True) -> None:
        self._topics: dict[bytes | None, set[str | None]] = {}
        self._are_ordered = are_ordered

    def __bool__(self) -> bool:
        return bool(self._topics)

    def add(self, head: ParkedHead) -> None:
        """Take the key of an event, if it has one."""
        if head.key is not None and self._are_ordered:
            self._topics.setdefault(head.key, set()).add(head.topic)

    def has(self, head: ParkedHead) -> bool:
        """Tell whether an event has to stay in order with one that was added.

        An event whose topic nobody can tell may be for any.
        """
        if head.key not in self._topics:
            return False
        topics = self._topics[head.key]
        return head.topic is None or not topics.isdisjoint({head.topic, None})


class Turns:
    """Hands out the events that are due, those of a key in their order.

    The log may have them in another one: after a crash an event can be parked that
    comes before others which are parked already.

    Args:
        due: events by position; one that is handed out, or late, is taken off.

    Attributes:
        late: those whose turn had not come when the log was read; to be read again.

    """

    def __init__(self, due: dict[str, ParkedHead]) -> None:
        self._due = due
        self._waiting: dict[bytes | None, deque[str]] = {}
        for position in sorted(due):
            self._waiting.setdefault(due[position].key, deque()).append(position)
        self.late: dict[str, ParkedHead] = {}

    def take(self, position: str) -> ParkedHead | None:
        """Return an event if it is due and its turn has come."""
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
    """What a relay has to know of a parked event; the same object for many.

    Attributes:
        topic: its scope of ordering; None for a row that could not be mapped.
        key: None for an event without order.
        is_behind: it only waits for an earlier one with its key.

    """

    topic: str | None
    key: bytes | None
    is_behind: bool
