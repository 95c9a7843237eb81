"""The lease: the leader's hold on the relay's advisory lock, for any source."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

    from cdc.position import Position
    from cdc.sinks import Sink


class LeaderLease(ABC):
    """While this is held, no other relay of its name publishes or stores a position."""

    __slots__ = ()

    @property
    @abstractmethod
    def history(self) -> str:
        """An id for the source's sequence of commits.

        It changes when new events may reuse earlier positions, as after a restore.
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

        The sink is not opened. It is reused after a reconnect, so this call overwrites
        the values from any earlier call.

        ``before_send`` is a check for the sink to call before it sends events. The
        check raises if the relay may have lost its lock.
        """
        sink.is_leader = True
        sink.history = self.history
        sink.before_send = before_send
        return sink
