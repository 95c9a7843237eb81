"""The work between polls: retrying parked messages, counting them, and pruning.

Each part gets a slice of time, so that new events keep flowing.
"""

from __future__ import annotations

from math import inf
from time import monotonic
from typing import TYPE_CHECKING, Final

from walferry.inbox import failures, retrying
from walferry.inbox.pruning import Pruning
from walferry.transactions import committed

if TYPE_CHECKING:
    from datetime import timedelta

    from walferry.inbox.processing import Processor

_EVERY_S: Final = 2.0
_RETRY_SLICE_S: Final = 1.0
_PRUNE_SLICE_S: Final = 0.2
# A key's parked messages must drain faster than new ones are parked behind them.
_WHILE_DRAINING_S: Final = 0.1
_DAY_S: Final = 86_400.0


class Upkeep:
    """The periodic work of one loop. ``error`` says why it last failed, if it did."""

    def __init__(self, processor: Processor, keep: timedelta | None) -> None:
        self._processor = processor
        self._started_at = self._due_at = monotonic()
        self._prune_at = -inf
        self._pruning = None
        if keep is not None:
            self._pruning = Pruning(processor.tables, keep, processor.consumer)
        self.error: str | None = None

    def is_due(self) -> bool:
        return monotonic() >= self._due_at

    async def run(self, topics: set[str]) -> None:
        """Do a slice of each part; other topics' messages may need other handlers."""
        applied, began = 0, monotonic()
        try:
            if await self._count_parked():
                # Whatever failed before the start is due: this may be the fixed code.
                uptime_s = monotonic() - self._started_at
                applied = await retrying.retry_due(
                    self._processor, topics, uptime_s, _RETRY_SLICE_S
                )
            await self._prune()
            self.error = None
        except Exception as error:  # noqa: BLE001 - raised again, unless it is transient
            await self._processor.tolerate(error)
            self.error = repr(error)
        # Retries that fail slowly get at most half of the time.
        pause_s = _WHILE_DRAINING_S if applied else max(_EVERY_S, monotonic() - began)
        self._due_at = monotonic() + pause_s

    async def _count_parked(self) -> int:
        processor, totals = self._processor, self._processor.totals
        steps = failures.summarize(processor.tables, processor.consumer, 1)
        count, oldest = await committed(processor.database, steps)
        totals.parked, totals.oldest_parked = count, next(iter(oldest), None)
        return count

    async def _prune(self) -> None:
        deadline = monotonic() + _PRUNE_SLICE_S
        while self._pruning and self._prune_at <= monotonic() < deadline:
            if not await committed(self._processor.database, self._pruning.step()):
                self._prune_at = monotonic() + min(self._pruning.keep_s / 10, _DAY_S)
