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
        reason: why the number is unknown, or covers only some of the partitions.
        progress: grows by one with each acknowledged event; None if it is unknown.
        has_committed: False if the topic counts in full, for lack of any offset.
        is_checked: False for a mere note: ``reason`` says why the group may read more
            of the relay's topics than the broker shows.

    """

    group: str
    topic: str
    unread: int | None = None
    is_estimate: bool = False
    oldest_ms: int | None = None
    reason: str = ""
    progress: int | None = None
    has_committed: bool = True
    is_checked: bool = True


class RelayTopics(NamedTuple):
    """The topics that a relay's settings name, and a test for those that rows name.

    Attributes:
        relay: the relay's name.
        expected: topics that the groups should read, even if they never have.

    """

    constant: Sequence[str]
    matches: Callable[[str], bool]
    relay: str = ""
    expected: Sequence[str] = ()


class BacklogReader(ABC):
    """The part of a record reader that asks about consumer groups."""

    @abstractmethod
    async def backlogs(
        self, topics: RelayTopics, groups: Sequence[str]
    ) -> list[Backlog]:
        """Return each group's backlog in each of these topics that it reads.

        Without ``groups``, that covers all groups that the broker shows.
        """
