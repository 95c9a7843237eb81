"""Moves the WAL messages that libpq has buffered into a list, in C if possible."""

from __future__ import annotations

import fcntl
import socket
import sys
import termios
from typing import TYPE_CHECKING, Any, Final

from psycopg import OperationalError

from cdc.wal.frames import WAL_DATA_HEADER, WAL_DATA_TAG
from slots.postgres.libpq import copy_functions

if TYPE_CHECKING:
    from collections.abc import Callable

    from cdc.wal.frames import Frame

COPY_ENDED: Final = -1
_FAILED: Final = -2


def python_drain(
    pgconn: Any, frames: list[Frame], room: int
) -> tuple[int, bytes | int]:
    """Append WAL messages until ``room`` bytes are used or another frame arrives.

    Returns the remaining room and the reason for stopping: the other frame,
    ``COPY_ENDED``, or 0 if the data or the room ran out.
    """
    take, keep = pgconn.get_copy_data, frames.append
    while room > 0:
        size, data = take(1)
        if size <= 0:
            return room, size
        room -= size
        if data[0] != WAL_DATA_TAG or size < WAL_DATA_HEADER:
            return room, data.tobytes()
        keep(data[WAL_DATA_HEADER:].tobytes())
    return room, 0


def _fastest_drain() -> Callable[[Any, list[Frame], int], tuple[int, bytes | int]]:
    try:
        from cdc.sources.slot.streaming import _copy_data  # noqa: PLC0415 - it is optional
    except ImportError:
        return python_drain
    libpq = copy_functions()

    def compiled(
        pgconn: Any, frames: list[Frame], room: int
    ) -> tuple[int, bytes | int]:
        room, reason = _copy_data.drain(libpq, pgconn.pgconn_ptr or 0, frames, room)
        if reason == _FAILED:
            message = pgconn.get_error_message()
            raise OperationalError(f"receiving copy data failed: {message}")
        return room, reason

    return compiled if libpq else python_drain


drain: Final = _fastest_drain()


def tcp_buffer_bytes(descriptor: int) -> int:
    """Return the size of a socket's receive buffer; 0 for a Unix socket."""
    borrowed = socket.socket(fileno=descriptor)
    try:
        size = borrowed.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF)
        return 0 if borrowed.family == socket.AF_UNIX else size
    finally:
        borrowed.detach()


def set_wake_threshold(descriptor: int, size_bytes: int) -> None:
    """Have a socket count as readable only once it holds this many bytes.

    Only Linux still returns fewer bytes to a non-blocking read, so this does nothing
    elsewhere. Unix sockets ignore it.
    """
    if sys.platform == "linux":
        borrowed = socket.socket(fileno=descriptor)
        try:
            borrowed.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, size_bytes)
        finally:
            borrowed.detach()


def unread_bytes(descriptor: int) -> int:
    """Return how many bytes are waiting in a socket."""
    count = fcntl.ioctl(descriptor, termios.FIONREAD, bytes(4))
    return int.from_bytes(count, sys.byteorder)
