"""What the loop of ``Inbox.run()`` needs from a broker: to receive and acknowledge.

The order needs one promise from each broker: a consumer gets a key's messages in order,
starting at or before the first that nobody has finished. Two consumers may then have
the same messages, as after a rebalance, because the slower one only finds duplicates.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from walferry.inbox.message import Message


class Receiver(ABC):
    """Waits out its broker's outages. With a synchronous client, it never suspends.

    Attributes:
        pending: the messages that were received and are not yet finished, in order.
        held: the same for paused sources.
        paused: the sources from which nothing is received for now.

    """

    def __init__(self) -> None:
        self.pending: deque[Message] = deque()
        self.held: list[Message] = []
        self.paused: set[str] = set()

    def pause(self, sources: set[str]) -> None:
        """Set aside the unfinished messages of these sources, and of no others."""
        self.paused = sources
        if sources or self.held:
            messages, self.held = [*self.held, *self.pending], []
            self.pending.clear()
            for message in messages:
                is_paused = self.source_of(message.topic) in sources
                (self.held if is_paused else self.pending).append(message)

    @property
    @abstractmethod
    def error(self) -> str | None:
        """What keeps messages from arriving, as far as that is known."""

    @abstractmethod
    def source_of(self, topic: str) -> str:
        """Name what pauses together with a topic: the topic itself, or its queue."""

    @abstractmethod
    def topics(self) -> set[str] | None:
        """Return the topics whose stored messages to retry; None for all."""

    @abstractmethod
    async def receive(self, limit: int, timeout_s: float) -> None:
        """Add about ``limit`` messages to ``pending``, waiting only for the first."""

    @abstractmethod
    async def keep_alive(self, wait_s: float) -> None:
        """Keep the unfinished messages from going to another consumer, and wait.

        A message that has gone all the same may be removed from ``pending``.
        """

    @abstractmethod
    def finish(self) -> Message:
        """Remove the first pending message, and acknowledge it within a second."""

    @abstractmethod
    async def acknowledge(self) -> None:
        """Try to acknowledge the finished messages now."""

    @abstractmethod
    async def close(self) -> None:
        """Give the unfinished messages back, in order."""
