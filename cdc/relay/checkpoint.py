"""How far the relay is: acknowledged by the sink, then stored, then confirmed.

The slot is never confirmed beyond what is stored, while nothing happens either. So a
slot that is found ahead of the stored position was moved by somebody else, and one that
is behind it has forgotten, which costs nothing: the repeats are dropped.
"""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from cdc.position import acknowledged, sampled
from cdc.relay.leadership import store_position
from cdc.relay.supervisor import uncancelled
from cdc.wal import xids

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from cdc.metrics import RelayMetrics
    from cdc.position import LastTransaction, Position, TransactionSample
    from cdc.position.window import SentBatch
    from cdc.relay.source import LiveSource
    from cdc.sinks import PositionStore, WriteInterval
    from slots.lsn import Lsn

_TABLES_PER_STEP: Final = 100
_STEP_S: Final = 0.1
_IDLE_FACTOR: Final = 5


class Checkpointer:
    """Stores the acknowledged position, then confirms it to the slot.

    One write is under way at a time, in the interval that the store asks for.

    Args:
        store: entered.
        position: what was stored last, under this start's own term.
        source: confirms to the slot what is stored.
        metrics: count what is acknowledged, and show the confirmed position.

    """

    def __init__(
        self,
        store: PositionStore,
        position: Position,
        source: LiveSource,
        metrics: RelayMetrics,
    ) -> None:
        self._store = store
        self._source = source
        self._metrics = metrics
        self._stored = position
        self._target = position.end_lsn
        self._last_transaction = position.last_transaction
        self._written_at = float("-inf")
        self._began_at = time.monotonic()
        self._changed = asyncio.Event()
        self._is_closed = False
        self.annotate: Callable[[Position], Position] = lambda position: position
        """Adds what the session knows to each position before it is stored."""

    @property
    def is_up_to_date(self) -> bool:
        """Whether everything that is acknowledged is known to be stored."""
        return self._target <= self._stored.end_lsn

    @property
    def position(self) -> Position:
        """What is stored, with the samples that the next write takes along."""
        return self._stored

    def acknowledge(
        self,
        end_lsn: Lsn,
        last_transaction: LastTransaction | None,
        batch: SentBatch | None = None,
    ) -> None:
        """Take note that the sink has everything up to ``end_lsn``, and a batch.

        The last transaction with events stays as it was where none is given.
        """
        if batch is not None:
            self._metrics.acknowledged(batch, now_s=time.time())
        if end_lsn <= self._stored.end_lsn:
            # A slot that has forgotten catches up with what is stored already.
            self._confirm(end_lsn)
            self._changed.set()
            return
        # Once events are waiting to be stored, the time of the next write is set.
        is_scheduled = (
            self._target > self._stored.end_lsn
            and self._last_transaction != self._stored.last_transaction
        )
        self._target = end_lsn
        if last_transaction is not None:
            self._last_transaction = last_transaction
        if not is_scheduled:
            self._changed.set()

    def add_sample(
        self, sample: TransactionSample, fingerprint: Mapping[str, str]
    ) -> None:
        """Take a sample, and the publication of that moment, along with the next write.

        It causes one only if it moves the horizon past the last event.
        """
        self._stored = sampled(self._stored, sample).with_identity(
            fingerprint=fingerprint
        )
        self._changed.set()

    def close(self) -> None:
        """Have :meth:`run` return once the write that is under way is done.

        Cancelled instead, it would cost the store its connection, and the last write
        a new one.
        """
        self._is_closed = True
        self._changed.set()

    async def run(self) -> None:
        """Store what is acknowledged until closed; raise what the store raises."""
        while not self._is_closed:
            wait_s = self._wait_s()
            if wait_s is not None and wait_s <= 0:
                await self._write()
                continue
            self._changed.clear()
            try:
                async with asyncio.timeout(wait_s):
                    await self._changed.wait()
            except TimeoutError:
                continue

    async def finish(self) -> None:
        """Store what is acknowledged and not stored yet, at once."""
        if self._target > self._stored.end_lsn:
            await self._write()

    def _pace(self) -> WriteInterval:
        """Return the store's pace, slower for the large record of many tables."""
        pace = self._store.pace
        least_s = len(self._stored.identity.tables) // _TABLES_PER_STEP * _STEP_S
        if least_s <= pace.events_s:
            return pace
        return replace(
            pace, events_s=least_s, idle_s=max(pace.idle_s, _IDLE_FACTOR * least_s)
        )

    def _wait_s(self) -> float | None:
        """Return how long to wait for the next write; None when there is no reason."""
        moved_by = self._target - self._stored.end_lsn
        pace = self._pace()
        if moved_by <= 0:
            if not pace.heartbeat_s or not self._may_repeat():
                return None
            since = max(self._written_at, self._began_at)
            return since + pace.heartbeat_s - time.monotonic()
        pause_s = pace.events_s
        if self._last_transaction == self._stored.last_transaction:
            if moved_by < pace.idle_bytes and not self._completes_horizon():
                return None
            pause_s = pace.idle_s
        return self._written_at + pause_s - time.monotonic()

    def _may_repeat(self) -> bool:
        """Return whether the stream has confirmed the stored position.

        Until then the history is unverified, and a write would vouch for this server.
        """
        return self._source.confirmed >= self._stored.end_lsn

    def _completes_horizon(self) -> bool:
        """Tell whether a write would move the horizon past the last event.

        On a quiet database that event would otherwise stay pending for `cdc audit`.
        """
        last, stored = self._last_transaction, self._stored
        if last is None:
            return False
        before, after = (
            horizon is not None and xids.precedes(last.xid, horizon)
            for horizon in (
                stored.coverage.horizon,
                acknowledged(stored, self._target).coverage.horizon,
            )
        )
        return after and not before

    def _advanced(self, position: Position, end_lsn: Lsn) -> Position:
        """Return the position to store once all before ``end_lsn`` is acknowledged."""
        return acknowledged(position, end_lsn)

    async def _write(self) -> None:
        position = self._advanced(
            replace(self._stored, last_transaction=self._last_transaction),
            self._target,
        )
        storing = store_position(self._store, self.annotate(position))
        position = await uncancelled(storing, "storing the position")
        self._written_at = time.monotonic()
        # Samples may have come meanwhile.
        self._stored = position.with_coverage(
            samples=self._stored.coverage.samples
        ).with_identity(fingerprint=self._stored.identity.fingerprint)
        self._confirm(position.end_lsn)

    def _confirm(self, end_lsn: Lsn) -> None:
        if end_lsn > self._source.confirmed:
            self._source.acknowledge(end_lsn)
            self._metrics.confirmed(end_lsn)
