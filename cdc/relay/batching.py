"""Turns the messages of a stream, replicated or polled, into batches of events."""

from __future__ import annotations

import asyncio
import time
from itertools import repeat
from typing import TYPE_CHECKING, Final, Protocol

import structlog

from cdc.errors import (
    CdcError,
    DecodeError,
    DecodingFailed,
    MappingError,
    OperatorNeeded,
    RequirementMissing,
)
from cdc.relay.source import TICK_S

if TYPE_CHECKING:
    from collections.abc import Iterator

    from cdc.metrics import RelayMetrics
    from cdc.outbox import EventBatch
    from cdc.relay.assembler import Assembler
    from cdc.relay.source import FrameStream
    from cdc.wal.changes import Relation
    from cdc.wal.frames import Frame
    from slots.lsn import Lsn

_BULK_EVENTS: Final = 100
_BULK_LINGER_S: Final = 0.01
"""After a batch of so many events, the next one may grow until this much later."""

_IGNORED: Final = {
    "reserved_header": "a row's headers column sets id, type or cdc.*; dropped",
    "invalid_headers": "a row's headers column is not a JSON object; its event is"
    " published without these headers",
    "no_key": "an event has no key: such events are unordered",
}
_NO_INSERT: Final = (
    "an outbox relay publishes inserts only; such changes are counted and ignored"
)


_log = structlog.get_logger("cdc.relay")


class RelationFinder(Protocol):
    """Resolves the relations that the assembler does not know yet."""

    async def find(self, relation: Relation, xid: int = 0, /) -> object:
        """Make a relation known, as it was in a transaction."""

    def look_again(self) -> None:
        """Forget answers that may have changed since the last read."""


class ReplicationSource:
    """The outbox rows of a replication slot, as batches of events.

    Args:
        stream: started.
        assembler: makes events of its messages.
        relations: finds the tables that the assembler does not know.
        metrics: counts what is skipped.

    """

    def __init__(
        self,
        stream: FrameStream,
        assembler: Assembler,
        relations: RelationFinder,
        metrics: RelayMetrics,
    ) -> None:
        self.stream = stream
        self.assembler = assembler
        self._relations = relations
        self._metrics = metrics
        self._frames: Iterator[Frame] = iter(())
        self._is_interrupted = False
        self._failure: CdcError | None = None
        self._warned: set[str] = set()
        self._bulk_until = 0.0
        self.ended = stream.ended

    @property
    def confirmed(self) -> Lsn:
        """The position that the server may forget what lies before."""
        return self.stream.confirmed

    @property
    def failure(self) -> CdcError | None:
        """Why nothing more will come; None while something may."""
        return self._failure or self.stream.failure

    async def next_batch(self, *, linger_s: float) -> EventBatch:
        """Wait for the next batch; see :class:`cdc.relay.source.Source`.

        Raises what :meth:`ReplicationStream.read`, :meth:`Assembler.take` and
        :meth:`RelationCache.find` raise.
        """
        if self._failure is not None:
            raise self._failure
        try:
            await self._gather(linger_s)
            return self._flush()
        except (
            DecodeError,
            DecodingFailed,
            MappingError,
            OperatorNeeded,
            RequirementMissing,
        ) as exc:
            # What is complete before a change that cannot be published goes first. Not
            # the beginning of its own transaction: that would come again with each
            # start until the cause is mended.
            self.assembler.drop_open()
            self._failure = exc
            if not self.assembler.has_news:
                raise
            return self.assembler.flush()
        finally:
            self._is_interrupted = False
            self._report()

    def _flush(self) -> EventBatch:
        batch = self.assembler.flush()
        if len(batch.events) >= _BULK_EVENTS or self.assembler.is_full:
            self._bulk_until = asyncio.get_running_loop().time() + _BULK_LINGER_S
        return batch

    async def _gather(self, linger_s: float) -> None:
        """Take frames until the batch is full, has grown long enough, or is wanted."""
        loop = asyncio.get_running_loop()
        due_at: float | None = None
        while not self._is_interrupted:
            await self._take()
            if self.assembler.has_news:
                now, is_first = loop.time(), due_at is None
                # Counted from the first news: while rows keep coming, making
                # events of them would use up the time, and batches stay small.
                due_at = due_at or max(now + linger_s, self._bulk_until)
                if self.assembler.is_full or now >= due_at:
                    break
                if is_first:
                    loop.call_at(due_at + TICK_S, self.stream.interrupt)
            if not self.assembler.is_full:
                self._frames = _consumed(await self.stream.read())
                self._relations.look_again()

    async def _take(self) -> None:
        """Take the frames that are here, as far as the batch has room."""
        assembler, now_us = self.assembler, time.time_ns() // 1000
        try:
            while (relation := assembler.take(self._frames, now_us=now_us)) is not None:
                begun = assembler.transaction
                await self._relations.find(relation, begun.xid if begun else 0)
        finally:
            # What is complete before a row that cannot be published is confirmed, too.
            self.stream.received(assembler.position)

    def _report(self) -> None:
        """Count what was skipped, and warn once of what should not have been there."""
        for kind, count in self.assembler.skipped.items():
            self._metrics.skipped.labels(kind=kind.value).inc(count)
        self.assembler.skipped.clear()
        for what in self.assembler.ignored - self._warned:
            meaning = _IGNORED.get(what, _NO_INSERT)
            _log.warning("ignored_change", what=what, meaning=meaning)
        self._warned |= self.assembler.ignored

    def interrupt(self) -> None:
        """Make a waiting :meth:`next_batch` return what there is, be it nothing."""
        self._is_interrupted = True
        self.stream.interrupt()

    def acknowledge(self, position: Lsn) -> None:
        """Let the server forget what lies before a position; it is stored."""
        self.stream.confirm(position)

    def check_held(self) -> None:
        """Raise StreamLost if another relay may have taken over."""
        self.stream.check_held()

    async def finish(self, *, limit_s: float) -> None:
        """Report the last position to the server and end the stream."""
        await self.stream.finish(limit_s=limit_s)


def _consumed(frames: list[Frame]) -> Iterator[Frame]:
    """Iterate over frames without keeping those that are taken: one may be large."""
    return map(list.pop, repeat(frames[::-1], len(frames)))
