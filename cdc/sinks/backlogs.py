"""What a broker knows of how far behind its consumer groups are."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

COUNTED: Final = 1000
"""Unread events are read and counted up to this many per partition, then estimated."""


class Backlog(NamedTuple):
    """The events of one topic that a consumer group has not acknowledged.

    Attributes:
        unread: None if it is unknown. It is 0 only after a read to the topic's end.
        oldest_ms: the timestamp of the oldest of these events.
        reason: why the number is unknown.

    """

    group: str
    topic: str
    unread: int | None = None
    is_estimate: bool = False
    oldest_ms: int | None = None
    reason: str = ""


class RelayTopics(NamedTuple):
    """The topics that a relay's settings name, and a test for those that rows name."""

    constant: Sequence[str]
    matches: Callable[[str], bool]


class BacklogReader(ABC):
    """The part of a record reader that asks about consumer groups."""

    @abstractmethod
    async def backlogs(
        self, topics: RelayTopics, groups: Sequence[str]
    ) -> list[Backlog]:
        """Return each group's backlog in each of these topics that it has read.

        Without ``groups``, that covers all groups that the broker shows.
        """
