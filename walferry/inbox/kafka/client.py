"""What the loop needs from the application's Kafka consumer, whatever its library."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from walferry.inbox.message import Message

Partition = tuple[str, int]

REQUEST_TIMEOUT_S: Final = 5.0


def partition_of(message: Message) -> Partition:
    return message.topic, message.partition or 0


class Client(ABC):
    """Wraps a consumer. With a synchronous library, no coroutine ever suspends.

    Attributes:
        pending: the records that were fetched and are not yet finished, in order. Every
            other record below the consumer's position is finished.
        missing_topics: the subscribed topics that are not known to exist.

    """

    def __init__(self, consumer: Any) -> None:
        self._consumer = consumer
        self.pending: deque[Message] = deque()
        self.missing_topics: set[str] = set()

    def first_pending(self) -> dict[Partition, int]:
        """Return the lowest pending offset of each assigned partition that has one."""
        assigned = self.assignment()
        places = ((partition_of(one), one.offset or 0) for one in self.pending)
        lowest = dict(sorted(places, reverse=True))
        return {partition: lowest[partition] for partition in assigned & set(lowest)}

    @abstractmethod
    async def find_topics(self) -> None:
        """Look for missing topics, which the libraries do only every five minutes."""

    @abstractmethod
    async def poll(self, limit: int, timeout_s: float) -> None:
        """Add up to ``limit`` records to ``pending``, waiting only for the first."""

    @abstractmethod
    def assignment(self) -> set[Partition]:
        """Return the partitions that the consumer owns, as far as it knows."""

    @abstractmethod
    def pause(self) -> None:
        """Stop fetching from the assigned partitions."""

    @abstractmethod
    def resume(self) -> None:
        """Undo :meth:`pause`, if it was called."""

    @abstractmethod
    async def commit(self, partitions: set[Partition]) -> bool:
        """Commit each partition up to its first pending record; False on a failure."""

    @abstractmethod
    async def release(self) -> None:
        """Hand the consumer back, so that its next poll returns the pending records."""
