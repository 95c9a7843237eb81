"""A replication stream for wal2json, which does not reveal a replaced outbox table."""

from __future__ import annotations

from typing import TYPE_CHECKING

from cdc.sources.slot.streaming.stream import ReplicationStream

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from cdc.wal.frames import Frame
    from slots.postgres import Connection


class CheckedStream(ReplicationStream):
    """A replication stream that runs a check before it returns inserts from wal2json.

    The check is the callback ``before_rows``. It detects an outbox table that was
    replaced by a new table with the same name. pgoutput reveals such a replacement in
    the stream, but wal2json does not.
    """

    def __init__(
        self,
        connection: Connection,
        *,
        before_rows: Callable[[list[Frame]], Awaitable[None]],
        status_interval_s: float,
        sender_timeout_s: float,
    ) -> None:
        super().__init__(
            connection,
            publication=None,
            status_interval_s=status_interval_s,
            sender_timeout_s=sender_timeout_s,
        )
        self._before_rows = before_rows

    async def read(self) -> list[Frame]:
        frames = await super().read()
        if any(
            isinstance(frame, bytes) and frame.startswith(b'{"action":"I"')
            for frame in frames
        ):
            await self._before_rows(frames)
        return frames
