"""Moves replication frames from libpq into a bounded buffer.

libpq may buffer whole messages, and TLS may buffer bytes, while the socket is not
readable. Reading therefore continues until both buffers are empty. ``stream`` decides
when to read.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from cdc.errors import StreamLost
from cdc.sources.slot.streaming.copy_data import COPY_ENDED, drain
from cdc.sources.slot.streaming.socket_options import unread_bytes
from cdc.sources.slot.streaming.stream_errors import server_error
from cdc.wal import frames

if TYPE_CHECKING:
    from collections.abc import Callable

    from psycopg.pq.abc import PGconn

    from cdc.errors import CdcError
    from cdc.wal.frames import Frame

BUFFER_BYTES: Final = 2 << 20
"""The limit on received frames that await the relay; beyond it, reading pauses.

About what a backlog delivers during one pause of :mod:`cdc.wal.pacing`, so that the
socket is emptied in one go. More is no faster.
"""

_READS_PER_WAKEUP: Final = 3
"""This many reads empty OpenSSL's buffer: a TLS record holds 16 KiB, and libpq reads at
least 8 KiB per call.
"""

_TRICKLE_BYTES: Final = 8 << 10
"""With fewer bytes than this waiting, the socket counts as drained.

They are left for the next read, because chasing a trickle would be a busy loop.
"""

_SKIMMED_RECORDS: Final = 16


class FrameBuffer:
    """Buffers replication messages (frames) until the relay takes them.

    Args:
        pgconn: a connection in COPY mode.
        note_keepalive: a callback that lets the caller react to keepalives as they
            arrive. It may receive other frames too, and must return its argument.

    Attributes:
        frames: the buffered frames, in order of arrival.
        size_bytes: the size of those frames on the wire.
        has_leftover: whether reading stopped because this buffer was full. If so, libpq
            may hold more frames even though the socket is not readable.
        failure: an error that the caller sets to end the stream. :meth:`fill` raises
            this error.

    """

    def __init__(
        self, pgconn: PGconn, note_keepalive: Callable[[Frame], Frame]
    ) -> None:
        self._pgconn = pgconn
        self._descriptor = pgconn.socket
        self._note_keepalive = note_keepalive
        self._skimmed: list[bytes] = []  # taken from libpq, but not parsed yet
        self._gap_at: int | None = None  # frames from here on follow a fatal notice
        self.frames: list[Frame] = []
        self.size_bytes = 0
        self.has_leftover = False
        self.failure: CdcError | None = None

    @property
    def is_full(self) -> bool:
        """Whether reading must pause until the relay takes the frames."""
        return self.size_bytes >= BUFFER_BYTES

    def take(self) -> list[Frame]:
        """Remove and return all frames."""
        taken, self.frames = self.frames, []
        self.size_bytes = 0
        return taken

    def mark_gap(self) -> None:
        """Discard all replication messages that arrive from now on.

        Call this when Postgres warns that it is ignoring the publication. Rows may then
        be missing from the stream, and the relay must not advance past them.
        """
        if self._gap_at is None:
            self._gap_at = len(self.frames)

    def skim_keepalives(self) -> bool:
        """Cheaply consume the server's keepalive messages that need no reply.

        Only the newest of these keepalives is kept, for :meth:`fill` to parse later.

        Returns True if such keepalives arrived and there is nothing else to handle.
        Otherwise, the caller must call :meth:`fill` immediately.
        """
        pgconn, latest = self._pgconn, None
        # OpenSSL returns one record per read, and each keepalive is a record.
        rereads = _SKIMMED_RECORDS if pgconn.ssl_in_use else 0
        while True:
            pgconn.consume_input()
            size, data = pgconn.get_copy_data(1)
            is_last_read = size == 0 or rereads == 0
            while size > 0 and frames.is_routine(data):
                latest = data
                size, data = pgconn.get_copy_data(1)
            if size or is_last_read:
                break
            rereads -= 1
        if size == COPY_ENDED:
            self._raise_end()
        if latest is not None:
            self._skimmed = [bytes(latest)]
        if size:
            self._skimmed.append(bytes(data))
        return latest is not None and not (size or self.failure)

    def fill(self) -> bool:
        """Read the replication messages that have arrived into this buffer.

        Returns True if reading has caught up: libpq holds no more messages, and less
        than 8 KiB is waiting in the socket.
        """
        silent_reads, uses_tls = 0, self._pgconn.ssl_in_use
        for data in self._skimmed:
            self.frames.append(self._note_keepalive(frames.parse(data)))
            self.size_bytes += len(data)
        self._skimmed.clear()
        self.has_leftover = self._take_frames()
        while not self.has_leftover and silent_reads < _READS_PER_WAKEUP:
            self._pgconn.consume_input()
            count = len(self.frames)
            self.has_leftover = self._take_frames()
            silent_reads = silent_reads + 1 if len(self.frames) == count else 0
            if not (uses_tls or silent_reads) and self._is_drained():
                return True
        return self._is_drained()

    def _is_drained(self) -> bool:
        return not self.has_leftover and unread_bytes(self._descriptor) < _TRICKLE_BYTES

    def _take_frames(self) -> bool:
        """Drain libpq's buffer; return True if the frame buffer filled up first."""
        room, routine = BUFFER_BYTES - self.size_bytes, None
        while True:
            try:
                room, other = drain(self._pgconn, self.frames, room)
            finally:
                if self._gap_at is not None:
                    del self.frames[self._gap_at :]
            if self.failure is not None:
                raise self.failure
            if isinstance(other, int):
                break
            # A keepalive follows almost every commit; only the last one matters.
            routine = (len(self.frames), other) if frames.is_routine(other) else None
            if routine is None:
                self.frames.append(self._note_keepalive(frames.parse(other)))
        if routine is not None:
            self.frames.insert(
                routine[0], self._note_keepalive(frames.parse(routine[1]))
            )
        self.size_bytes = BUFFER_BYTES - room
        if other == COPY_ENDED:
            self._raise_end()
        return room <= 0

    def _raise_end(self) -> None:
        """Raise the error with which the server ended the stream."""
        result = self._pgconn.get_result()
        if result is not None and result.error_message:
            raise server_error(result)
        raise StreamLost("the server ended the replication stream")
