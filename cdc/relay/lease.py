"""The lease: the leader's hold on the relay's advisory lock, for any source."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

    from cdc.position import Position
    from cdc.sinks import Sink


class LeaderLease(ABC):
    """The lock that makes one process the leader among relays with the same name.

    Only the leader may publish events or store the relay's position.
    """

    __slots__ = ()

    @property
    @abstractmethod
    def history(self) -> str:
        """A token that tells a sink whether old and new event positions are comparable.

        After a database restore, for example, new events may reuse the positions of old
        events. The token changes whenever such reuse is possible.
        """

    @abstractmethod
    async def confirm(self) -> None:
        """Ask the server whether the lock is still ours; raise if it is not.

        Call this before anything that cannot be undone: a process that was frozen wakes
        up without the lock.
        """

    @abstractmethod
    async def write(self, position: Position) -> Position:
        """Store a position; return it as stored."""

    def leading(
        self, sink: Sink, before_send: Callable[[], None] | None = None
    ) -> Sink:
        """Tell the sink that this process is the leader, and return the sink.

        Call this for each new lease, because the relay reuses its sink after a
        reconnect. This call does not open the sink.

        ``before_send`` is a check for the sink to call before it sends events. The
        check raises if the relay may have lost its lock.
        """
        sink.is_leader = True
        sink.history = self.history
        sink.before_send = before_send
        return sink
