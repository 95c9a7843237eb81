"""Moves the WAL messages that libpq has buffered into a list, in C if possible."""

from __future__ import annotations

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
    """Append the WAL messages that libpq has received to ``frames``.

    ``room`` is the number of bytes after which to stop reading. Returns what is left of
    ``room``, and one of these values to say why reading stopped:

    - 0, if no more data is available or ``room`` is used up.
    - ``COPY_ENDED``, if the stream has ended.
    - A message's bytes, if that message is not WAL data but, say, a keepalive.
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
