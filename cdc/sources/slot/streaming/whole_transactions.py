"""Holds streamed transactions back until their commit; see ``wal/in_progress``.

Streaming is only an optimization. Whatever goes wrong with it ends the session, and the
next one reads the same transactions without it. That includes a change that the server
cannot decode: it may yet be rolled back, and must not block what commits before it.
"""

from __future__ import annotations

import asyncio
from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import structlog

from cdc.errors import (
    CdcError,
    DecodeError,
    DecodingFailed,
    StreamingAbandoned,
    StreamLost,
)
from cdc.sources.slot.queries.rolled_back import rolled_back
from cdc.sources.slot.streaming.spool import Spool
from cdc.wal.in_progress import (
    Aborted,
    Committed,
    Demultiplexer,
    Uncommitted,
    as_ordinary,
    subtransactions,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

    from cdc.relay.source import FrameStream
    from cdc.wal.frames import Frame
    from cdc.wal.in_progress import Part
    from slots.lsn import Lsn
    from slots.postgres import Connection

_log = structlog.get_logger("cdc.relay")

_NEEDS_DISK: Final = (
    "set TMPDIR to a writable folder on a disk with free space, and restart the relay;"
    " or set CDC_SLOT__STREAMING=false"
)


@dataclass(slots=True)
class Streaming:
    """Whether to ask Postgres to stream large transactions before they commit.

    The object outlives each connection, so streaming stays off once it has failed.
    """

    is_on: bool = True


class WholeTransactions:
    """Wraps a replication stream so that the relay sees only committed transactions.

    Postgres can send a large transaction in blocks before it commits. This class
    buffers the blocks, and passes each transaction on whole, in commit order.

    Args:
        stream: the replication stream to wrap.
        connection: an ordinary connection to the same server.
        streaming: the switch that asks Postgres for uncommitted transactions. This
            class turns the switch off if it cannot handle such a transaction.

    """

    def __init__(
        self, stream: FrameStream, connection: Connection, streaming: Streaming
    ) -> None:
        self._stream = stream
        self._connection = connection
        self._streaming = streaming
        self._demultiplexer = Demultiplexer()
        self._spool = Spool()
        self._parts: deque[Part] = deque()
        # The committed transaction that is being handed on. The parts after it wait,
        # keepalives included, so that the position cannot pass it.
        self._due: tuple[Committed, Iterator[list[bytes]]] | None = None
        self.ended = stream.ended

    async def read(self) -> list[Frame]:
        """Return the next frames, which may be none.

        Raises StreamingAbandoned, SlotError, and the errors of the underlying stream.
        """
        if self._parts or self._due:
            await asyncio.sleep(0)  # let status updates and acknowledgements through
            frames = []
        else:
            frames = await self._receive()
        try:
            if frames:
                self._parts += self._demultiplexer.split(frames)
            return await self._hand_on(*self._due) if self._due else self._take_parts()
        except OSError as exc:
            reason = f"cannot keep an open transaction in a temporary file: {exc}"
            raise self._abandon(reason, _NEEDS_DISK) from exc
        except DecodeError as exc:
            raise self._abandon(str(exc)) from exc

    async def _receive(self) -> list[Frame]:
        try:
            return await self._stream.read()
        except CdcError as exc:
            if self._demultiplexer.is_in_block and not isinstance(exc, StreamLost):
                raise self._abandon(str(exc)) from exc
            raise

    def _take_parts(self) -> list[Frame]:
        """Return the received frames that are ready for the relay.

        Frames of uncommitted transactions are buffered instead. When a buffered
        transaction commits, the result ends with that transaction's Begin frame.
        :meth:`_hand_on` then supplies the rest of the transaction.
        """
        ready: list[Frame] = []
        while self._parts and self._due is None:
            match self._parts.popleft():
                case list() as frames:
                    ready += frames
                case Uncommitted(xid, messages):
                    self._spool.append(xid, messages)
                case Aborted(xid):
                    self._spool.discard(xid)
                case Committed() as committed:
                    self._due = committed, self._spool.chunks(committed.xid)
                    ready.append(committed.begin)
        return ready

    async def _hand_on(
        self, committed: Committed, chunks: Iterator[list[bytes]]
    ) -> list[Frame]:
        """Return the next chunk of frames of a spooled transaction that has committed.

        Changes of rolled-back savepoints are dropped. Once ``chunks`` is exhausted,
        returns the closing frames, which end with the Commit.
        """
        messages = next(chunks, None)
        if messages is None:
            self._spool.discard(committed.xid)
            self._due = None
            return list(committed.end)
        savepoints = subtransactions(committed.xid, messages)
        return as_ordinary(messages, await rolled_back(self._connection, savepoints))

    def _abandon(
        self, reason: str, remedy: str = StreamingAbandoned.hint
    ) -> StreamingAbandoned:
        self._streaming.is_on = False
        _log.warning("streaming_turned_off", reason=reason, remedy=remedy)
        return StreamingAbandoned(
            f"reconnecting without streaming of in-progress transactions: {reason}",
            hint=remedy,
        )

    def close(self) -> None:
        """Discard the open transactions; the server resends them after a reconnect."""
        self._spool.close()

    @property
    def failure(self) -> CdcError | None:
        """The error that ended the stream; None while the stream runs.

        The relay blames a decoding error on the transaction that it is reading. While
        earlier frames are still queued, the relay would blame the wrong transaction. In
        that case the error is reported as StreamLost, which only causes a reconnect.
        """
        failure = self._stream.failure
        if isinstance(failure, DecodingFailed) and (self._parts or self._due):
            return StreamLost(str(failure))
        return failure

    @property
    def confirmed(self) -> Lsn:
        """The highest position that was confirmed."""
        return self._stream.confirmed

    def interrupt(self) -> None:
        """Make a waiting :meth:`read` return."""
        self._stream.interrupt()

    def received(self, position: Lsn) -> None:
        """Note the end of a transaction that was read."""
        self._stream.received(position)

    def confirm(self, position: Lsn) -> None:
        """Let the server discard the WAL before a position."""
        self._stream.confirm(position)

    def check_held(self) -> None:
        """Raise StreamLost if another relay may have acquired the slot."""
        self._stream.check_held()

    async def finish(self, *, limit_s: float) -> None:
        """Send the final status and end the stream."""
        await self._stream.finish(limit_s=limit_s)
