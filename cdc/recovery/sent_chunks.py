"""Lets a sender reject single rows of a recovery, while the others keep flowing."""

from __future__ import annotations

import asyncio
from collections import deque
from typing import TYPE_CHECKING, Final, NamedTuple

from cdc.outbox import batch_of
from cdc.parking.delivery import completed
from cdc.parking.order import Keys
from cdc.parking.policy import BEHIND
from cdc.sinks import PartialDelivery

if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Self

    from cdc.outbox import Event, EventBatch
    from cdc.recovery.candidate import Candidate
    from cdc.recovery.triage import Triage
    from cdc.sinks import Delivery, Sender

_MAX_CHUNKS: Final = 64
"""Withheld rows do not count toward the window, but stay in memory with their chunk."""


class _Chunk(NamedTuple):
    rows: list[Candidate]
    batch: EventBatch
    delivery: Delivery


class SentChunks:
    """The chunks in flight, and the sender's ``RejectionHandler`` within a ``with``.

    A rejection only marks its row. Chunks are recorded in the order in which they were
    read, because parked events are retried in the order in which they were recorded.

    Args:
        sender: already open.
        triage: has selected the events of each batch.
        window_bytes: the limit on data in flight.
        on_progress: called when part of a chunk has been delivered.

    """

    def __init__(
        self,
        sender: Sender,
        triage: Triage,
        window_bytes: int,
        on_progress: Callable[[], None],
    ) -> None:
        self._sender = sender
        self._triage = triage
        self._window_bytes = window_bytes
        self._on_progress = on_progress
        self._chunks: deque[_Chunk] = deque()
        self._rows: dict[int, Candidate] = {}  # by id(event): event ids may repeat
        self._blocked = Keys(are_ordered=triage.settings.parks_key)

    def __enter__(self) -> Self:
        self._sender.rejection_handler, self._sender.is_recovering = self, True
        self._sender.recovery_parks = self._triage.settings.policy == "park"
        return self

    def __exit__(self, *exc: object) -> None:
        self._sender.rejection_handler, self._sender.is_recovering = None, False
        self._on_progress = lambda: None

    def __bool__(self) -> bool:
        return bool(self._chunks)

    @property
    def is_oldest_due(self) -> bool:
        """Whether the oldest chunk is delivered, or must be before another is sent."""
        if not (chunks := self._chunks):
            return False
        oldest = chunks[0].delivery
        return (
            (isinstance(oldest, asyncio.Future) and oldest.done())
            or len(chunks) >= _MAX_CHUNKS
            or sum(one.batch.size_bytes for one in chunks) >= self._window_bytes
        )

    async def send(self, batch: EventBatch) -> None:
        """Publish the events that the triage has selected from its current chunk."""
        rows = self._triage.detach()
        self._rows.update((id(row.event), row) for row in rows)
        delivery = await self._sender.publish(batch) if batch.events else completed()
        if isinstance(delivery, PartialDelivery):
            delivery.on_progress = lambda _events, _bytes: self._on_progress()
        self._chunks.append(_Chunk(rows, batch, delivery))

    async def finish_oldest(self) -> tuple[EventBatch, EventBatch]:
        """Await and record a chunk; return its batch and the accepted part."""
        rows, batch, delivery = self._chunks.popleft()
        await delivery
        accepted = [one for one in batch.events if not self._rows[id(one)].reason]
        for row in rows:
            del self._rows[id(row.event)]
        await self._triage.record(rows)
        return batch, batch_of(accepted)

    def accepts(self, event: Event) -> bool:
        """Return whether the recovery may continue without this event."""
        del event
        return self._triage.settings.policy != "stop"

    def reject(self, event: Event, reason: str) -> None:
        """Mark a row as rejected; if it is to be parked, block its key."""
        row = self._rows[id(event)]
        row.reason = reason
        if self._triage.parks(row):
            self._blocked.add(self._triage.head(row))

    def withhold(self, event: Event) -> bool:
        """Withhold an event if an earlier one with its key is parked; True if so."""
        if not self._blocked:
            return False
        row = self._rows[id(event)]
        if is_blocked := self._blocked.has(self._triage.head(row)):
            row.reason = BEHIND
        return is_blocked

    async def flush(self) -> None:
        """Do nothing: a recovery stores its position after the last chunk."""
