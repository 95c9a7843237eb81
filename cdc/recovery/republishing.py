"""Publishes the rows of a snapshot that the sink does not hold, by the relay's pump."""

from __future__ import annotations

import asyncio
import time
from contextlib import aclosing
from typing import TYPE_CHECKING, Final

from cdc.errors import SinkUncertain
from cdc.outbox import batch_of
from cdc.position.window import Window
from cdc.recovery.progress import Progress
from cdc.relay.pump import Pump

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Awaitable, Callable

    from cdc.outbox import Event, EventBatch
    from cdc.parking.delivery import Publisher
    from cdc.position import LastTransaction
    from cdc.position.window import SentBatch
    from cdc.table.snapshot.reader import Piece
    from slots.lsn import Lsn


DELIVERY_LIMIT_S: Final = 600.0
"""An event for a topic that does not exist would be waited for without end, and with it
the snapshot that is read from, for which VACUUM has to keep every old row."""


class Republisher:
    """Publishes a snapshot's events that the sink does not hold yet.

    It is the source of its own pump: see :class:`cdc.relay.source.Source`. Its
    events have no position.

    Args:
        sink: entered; None only counts.
        new: returns the events of a piece that are to be sent.
        window_bytes: events in flight weigh at most this much, plus one piece.
        on_progress: called whenever a piece has been read, and at the end.
        orders_across_topics: see :class:`cdc.sinks.Sink`.

    """

    def __init__(
        self,
        sink: Publisher | None,
        new: Callable[[Piece], Awaitable[list[Event]]],
        *,
        window_bytes: int,
        on_progress: Callable[[Progress], None],
        orders_across_topics: bool = False,
    ) -> None:
        self._orders_across_topics = orders_across_topics
        self._sink = sink
        self._new = new
        self._window = Window(window_bytes)
        self._on_progress = on_progress
        self._pieces: AsyncGenerator[Piece, None]
        self._limit = asyncio.timeout(None)
        self._awaited = 0
        self.progress = Progress(began_at=time.monotonic(), is_dry_run=sink is None)

    async def publish(self, pieces: AsyncGenerator[Piece, None]) -> Progress:
        """Publish what is new among the events; return when all is acknowledged.

        Raises what a delivery raises. The pieces are closed in every case.
        """
        async with aclosing(pieces) as self._pieces:
            if self._sink is None:
                while (batch := await self.next_batch()) is not None:
                    self._count(len(batch.events), batch.size_bytes)
            else:
                await self._carry(self._sink)
        self._on_progress(self.progress)
        return self.progress

    async def _carry(self, sink: Publisher) -> None:
        try:
            async with (
                self._limit,
                Pump(
                    self,
                    sink,
                    self._window,
                    self._acknowledged,
                    orders_across_topics=self._orders_across_topics,
                ) as pump,
            ):
                await pump.run()
        except TimeoutError as exc:
            if not self._limit.expired():
                raise
            raise SinkUncertain(
                f"nothing was acknowledged for {DELIVERY_LIMIT_S:g} s:"
                f" {next(iter(sink.troubles), 'the sink does not say why')}"
            ) from exc

    async def next_batch(self, *, linger_s: float = 0.0) -> EventBatch | None:
        """Read the next piece, and leave out what is there already."""
        del linger_s  # a piece has its size, however busy the sink is
        piece = await anext(self._pieces, None)
        if piece is None:
            return None
        events = await self._new(piece)
        self.progress.rows += len(piece)
        self.progress.present += len(piece) - len(events)
        self._on_progress(self.progress)
        if self._sink is not None:
            self._await_more(len(events))
        return batch_of(events)

    def interrupt(self) -> None:
        """Do nothing: a piece is on its way already."""

    def acknowledge(self, position: Lsn) -> None:
        """Do nothing: a snapshot has no position."""

    def _acknowledged(
        self, _end_lsn: Lsn, _last: LastTransaction | None, sent: SentBatch | None
    ) -> None:
        if sent is not None:
            self._count(sent.events, sent.size_bytes)
            self._await_more(-sent.events)

    def _await_more(self, events: int) -> None:
        """Take note of events for the sink, or with a minus acknowledged by it."""
        is_first, self._awaited = not self._awaited, self._awaited + events
        if (is_first or events < 0) and not self._limit.expired():
            now = asyncio.get_running_loop().time()
            self._limit.reschedule(now + DELIVERY_LIMIT_S if self._awaited else None)

    def _count(self, events: int, size_bytes: int) -> None:
        self.progress.published += events
        self.progress.size_bytes += size_bytes
