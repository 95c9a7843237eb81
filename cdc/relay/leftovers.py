"""Moves the position past the events that still wait at a graceful stop.

One waiting event holds the position while later ones are delivered, so the next start
would repeat those. The waiting events are therefore *carried over*: written to the
parking store, from which the next leader sends them first. If that fails, the position
stays where it is, which causes duplicates but loses nothing.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import structlog

from cdc.outbox.event import LAST, position_of
from cdc.outbox.event_position import commit_lsn_in
from cdc.position.window import SentBatch

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator, Sequence

    from cdc.outbox import Event, EventBatch
    from cdc.parking.delivery import Parking
    from cdc.position.window import Window
    from cdc.relay.source import Source

_EVENTS_PER_WRITE: Final = 2000
_US: Final = 1_000_000

_log = structlog.get_logger("cdc.relay")


@dataclass(frozen=True, slots=True)
class _Leftover:
    sent: SentBatch
    events: Sequence[Event]

    @property
    def has_progressed(self) -> bool:
        """Whether this or an earlier run has delivered events around these."""
        sent = self.sent
        return sent.is_late or len(self.events) < sent.events - sent.rejected


class Leftovers:
    """The undelivered events of the batches that a sink has withdrawn at a stop.

    Attributes:
        is_inside_transaction: whether the newest batch ended inside a transaction.
        is_supported: whether the sink delivers some events while others wait.

    """

    def __init__(self, window: Window) -> None:
        self._window = window
        self._left: dict[SentBatch, _Leftover] = {}
        self.is_inside_transaction = self.is_supported = False

    def __len__(self) -> int:
        return len(self._left)

    def note_published(self, batch: EventBatch) -> None:
        """Note the newest batch that went to the sink."""
        if not batch.is_late:
            self.is_inside_transaction = LAST not in batch.events[-1].headers

    def add(self, sent: SentBatch, events: Sequence[Event]) -> None:
        """Record which events of a withdrawn batch are undelivered."""
        self._left[sent], self.is_supported = _Leftover(sent, events), True

    async def read_rest(self, source: Source) -> None:
        """Add the unread part of a transaction that is partly delivered.

        A position cannot lie inside a transaction. Gives up if the rest is larger than
        the window.
        """
        needed = [*self._needed()]
        is_all = not needed[-1].sent.after if needed else not self._window.oldest
        if not (self.is_inside_transaction and is_all):
            return
        events: list[Event] = []
        room = self._window.limit_bytes
        while room > 0 and (batch := await source.next_batch(linger_s=0)):
            events += batch.events
            room -= batch.size_bytes
            if batch.last_transaction is not None:
                sent = SentBatch(
                    events=len(events),
                    size_bytes=0,
                    sent_at=time.monotonic(),
                    committed_at_s=batch.committed_at_us / _US,
                    last=batch.last_transaction,
                    continues=True,
                )
                self._window.add(sent)
                self.add(sent, events)
                return

    async def carry_over(self, parking: Parking) -> AsyncIterator[SentBatch]:
        """Store the events; yield each batch once the position may pass it."""
        await parking.flush()  # a sink does not list the events that it has rejected
        needed = [*self._needed()]
        while needed and needed[-1].sent.last is None and not needed[-1].sent.is_late:
            needed.pop()
        end = max((one.sent.last.end_lsn for one in needed if one.sent.last), default=0)
        for group in _groups(needed):
            events = [
                (event, int(one.sent.committed_at_s * _US))
                for one in group
                if not one.sent.is_late  # those are in the store already
                for event in one.events
                if commit_lsn_in(position_of(event.headers)) < end
            ]
            if events:
                await parking.carry_over(events)
                _log.info("events_carried_over", events=len(events))
            for one in group:
                del self._left[one.sent]
                one.sent.rejected += len(one.events)  # not counted as published
                yield one.sent

    def _needed(self) -> Iterator[_Leftover]:
        """Yield the batches up to the first commit after the newest delivered event."""
        progressed = [
            one.sent.number for one in self._left.values() if one.has_progressed
        ]
        newest = max([self._window.newest_acknowledged, *progressed])
        sent = self._window.oldest
        while sent is not None and sent in self._left:
            if sent.number > newest and not sent.continues:
                return
            yield self._left[sent]
            if sent.number > newest and sent.last is not None:
                return
            sent = sent.after


def _groups(leftovers: Sequence[_Leftover]) -> Iterator[list[_Leftover]]:
    """Combine small batches, since each write costs a round trip."""
    group: list[_Leftover] = []
    events = 0
    for one in leftovers:
        group.append(one)
        events += len(one.events)
        if events >= _EVENTS_PER_WRITE or one is leftovers[-1]:
            yield group
            group, events = [], 0
