"""What the loop of ``Inbox.run()`` needs from a broker: to receive and acknowledge.

The order needs one promise from each broker: a consumer gets a key's messages in order,
starting at or before the first that nobody has finished. Two consumers may then have
the same messages, as after a rebalance, because the slower one only finds duplicates.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Coroutine, Iterable
from typing import Any

lazy from walferry.inbox.brokers.keeper import Keeper
lazy from walferry.inbox.message import Message
lazy from walferry.inbox.status import SourceStatus


class Receiver(ABC):
    """Waits out its broker's outages. With a synchronous client, it never suspends.

    Attributes:
        mixes_topics: whether its one source is a queue, which may have any topic.
        queue: the name of its queue or stream; empty for Kafka.
        group: the name of its consumer group; empty without one, or if it is unknown.
        bookkeeper: keeps its bookmarks, if the broker can remember them.

    """

    mixes_topics = False
    group = ""
    bookkeeper: Keeper | None = None

    def __init__(self, queue: str = "") -> None:
        self.queue = queue
        self._paused: set[str] = set()
        self._has_revoked = False
        # By identity, because a redelivered message is equal to the first delivery.
        self._unfinished: dict[int, Message] = {}
        self._arrived: list[Message] = []

    def take_arrivals(self) -> list[Message]:
        """Return the messages that have arrived since the last call, in order."""
        arrived, self._arrived = self._arrived, []
        return [message for message in arrived if self.is_unfinished(message)]

    def take_revoked(self) -> bool:
        """Return whether messages have gone to another consumer since the last call."""
        has_revoked, self._has_revoked = self._has_revoked, False
        return has_revoked

    def pause(self, sources: set[str]) -> None:
        """Receive nothing from these sources for now, and resume the others."""
        self._paused = sources

    def is_unfinished(self, message: Message) -> bool:
        return id(message) in self._unfinished

    def may_drop(self, message: Message) -> bool:  # noqa: ARG002
        """Return whether a few more restarts could make the broker drop a message."""
        return False

    def note_start(self, message: Message) -> None:  # noqa: B027 - few brokers care
        """Note that a try of a message begins, whose transaction may hold locks."""

    def finish(self, message: Message) -> None:
        """Acknowledge a message within a second. They may finish in any order."""
        if self._unfinished.pop(id(message), None) is not None:
            self._note_finished(message)

    async def let_go(self) -> None:
        """Prepare for hours of :meth:`keep_alive`. No message is being processed."""
        await self.acknowledge()

    def _add(self, message: Message) -> None:
        self._unfinished[id(message)] = message
        self._arrived.append(message)

    def _revoke(self, messages: Iterable[Message]) -> None:
        for message in messages:
            del self._unfinished[id(message)]
            self._has_revoked = True

    @property
    @abstractmethod
    def error(self) -> str | None:
        """What keeps messages from arriving, as far as that is known."""

    @abstractmethod
    def status(self) -> list[SourceStatus]:
        """Describe each source, and at least one, without I/O and from any thread."""

    @abstractmethod
    def source_of(self, topic: str) -> str:
        """Name what pauses together with a topic: the topic itself, or its queue."""

    @abstractmethod
    def topics(self) -> set[str]:
        """Return the topics that it is known to read."""

    @abstractmethod
    async def receive(self, limit: int, timeout_s: float) -> None:
        """Let about ``limit`` messages arrive, waiting only for the first.

        This also does what :meth:`keep_alive` does.
        """

    @abstractmethod
    async def keep_alive(self, wait_s: float) -> None:
        """Keep the unfinished messages from going to another consumer, and wait.

        A message that has gone all the same may be revoked.
        """

    @abstractmethod
    def _note_finished(self, message: Message) -> None: ...

    @abstractmethod
    async def acknowledge(self) -> None:
        """Try to acknowledge the finished messages now."""

    @abstractmethod
    async def close(self) -> None:
        """Give the unfinished messages back, in order, even if this is cancelled."""


async def finish_closing(closing: Coroutine[Any, Any, object]) -> None:
    """Close a client, and only then raise a cancellation that arrives meanwhile.

    An interrupted close cannot be repeated, and would leave the client running, with
    its partitions or messages. ``closing`` must have its own time limit. A further
    cancellation ends the wait, but not the closing.
    """
    task = asyncio.create_task(closing, name="walferry inbox close")
    try:
        await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.wait([task])
        raise
