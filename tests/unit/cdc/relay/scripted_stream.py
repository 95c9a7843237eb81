"""A fake replication stream."""

import asyncio

from cdc.wal.frames import Frame, Keepalive
from walferry_base.lsn import ZERO, Lsn
lazy from cdc.errors import CdcError


class ScriptedStream:
    """Plays frames to a relay as a started ``ReplicationStream`` would.

    Attributes:
        confirmed: the highest position the relay has confirmed.
        confirmations: every position in the order it was confirmed.

    """

    def __init__(self, start: Lsn = ZERO) -> None:
        self._frames: list[Frame] = []
        self._arrived = asyncio.Event()
        self._received = start
        self.confirmed = start
        self.confirmations: list[Lsn] = []
        self.failure: CdcError | None = None
        self.ended = asyncio.Event()
        self.is_finished = False

    def play(self, *frames: Frame, received: Lsn = ZERO) -> None:
        """Queue frames for the relay to read.

        The highest LSN that the relay may confirm rises to ``received``, or to the
        ``wal_end`` of a queued keepalive if that is higher.
        """
        self._frames.extend(frames)
        ends = [frame.wal_end for frame in frames if isinstance(frame, Keepalive)]
        self._received = max(self._received, received, *ends)
        self._arrived.set()

    def break_off(self, failure: CdcError) -> None:
        """Make the stream fail once the queued frames have been read."""
        self.failure = failure
        self.ended.set()
        self._arrived.set()

    async def read(self) -> list[Frame]:
        """Wait for frames and return them all; raise the failure once none are left."""
        await self._arrived.wait()
        if not self._frames and self.failure is not None:
            raise self.failure
        taken, self._frames = self._frames, []
        if self.failure is None:
            self._arrived.clear()
        return taken

    def interrupt(self) -> None:
        """Make a waiting read return."""
        self._arrived.set()

    def received(self, position: Lsn) -> None:
        """Record the end LSN of a transaction that was read, so it can be confirmed."""
        self._received = max(self._received, position)

    def confirm(self, position: Lsn) -> None:
        """Record a confirmed LSN; raise ValueError if it is out of range.

        It must lie between the last confirmed LSN and the last received one.
        """
        if position > self._received:
            raise ValueError(
                f"{position} is beyond {self._received}, the last received"
            )
        if position < self.confirmed:
            raise ValueError(f"{position} is before {self.confirmed}")
        self.confirmed = position
        self.confirmations.append(position)

    def check_held(self) -> None:
        """Do nothing, since no other relay can take this stream over."""

    async def finish(self, *, limit_s: float) -> None:
        """Record that the stream was closed cleanly."""
        del limit_s
        self.is_finished = True
