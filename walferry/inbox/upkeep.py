"""The work between polls: retrying stored messages, counting them, and pruning.

It is done in short slices, and gets a third of the time while new messages are waiting.
"""

from __future__ import annotations

from math import inf
from time import monotonic
from typing import TYPE_CHECKING, Final

from walferry.inbox import operating
from walferry.inbox.backpressure import PATIENCE_S
from walferry.inbox.retrying import DueMessages
from walferry.transactions import committed

if TYPE_CHECKING:
    from walferry.inbox.backpressure import Backpressure
    from walferry.inbox.processing import Processor
    from walferry.inbox.pruning import Pruning

_SLICE_S: Final = 0.1
_REST_FACTOR: Final = 2
_SCAN_EVERY_S: Final = 2.0
_SCAN_WHILE_RETRYING_S: Final = 0.25
# A scan reads all stored messages. Spacing the scans by their own duration keeps their
# share of the time constant, so that draining takes linear time.
_SCAN_SPACING: Final = 10
_QUEUE_LENGTH: Final = 20_000
_DAY_S: Final = 86_400.0


class Upkeep:
    """The periodic work of one loop. It tells ``pressure`` what the table holds."""

    def __init__(
        self,
        processor: Processor,
        pruning: Pruning | None,
        retry_delay_s: float | None,
        pressure: Backpressure,
    ) -> None:
        self._processor = processor
        self._due = DueMessages(processor, retry_delay_s)
        self._pressure = pressure
        self._started_at = monotonic()
        self._scan_at = self._no_scan_until = self._rest_until = -inf
        self._pruning = pruning
        self._prune_at = -inf if pruning else inf
        self._error: str | None = None
        self._retry_at = -inf

    @property
    def error(self) -> str | None:
        """The transient error that holds up this work, if any."""
        return self._error or self._due.error

    def has_work(self) -> bool:
        now = monotonic()
        has_work = bool(self._due) or now >= min(self._next_scan(), self._prune_at)
        return has_work and now >= self._retry_at

    def is_due(self, *, is_idle: bool) -> bool:
        return self.has_work() and (is_idle or monotonic() >= self._rest_until)

    def expect_retries(self) -> None:
        """Scan soon, because the loop has stored a message."""
        soon = max(monotonic() + _SCAN_WHILE_RETRYING_S, self._no_scan_until)
        self._scan_at = min(self._scan_at, soon)

    def _next_scan(self) -> float:
        return self._no_scan_until if self._pressure.needs_count() else self._scan_at

    async def run(self, topics: set[str] | None) -> None:
        """Do a slice of the work; other topics' messages may need other handlers."""
        began = monotonic()
        try:
            if began >= self._next_scan():
                await self._scan(topics)
            if monotonic() >= self._prune_at:
                await self._prune()
            deadline = monotonic() + _SLICE_S
            while self._due and monotonic() < deadline:
                if message := await self._due.retry_next():
                    self._pressure.note_retried(message.topic, monotonic())
            self._error = None
        except Exception as error:  # noqa: BLE001 - raised again, unless it is transient
            await self._processor.tolerate(error)
            self._error, self._retry_at = repr(error), monotonic() + _SCAN_EVERY_S
        self._rest_until = monotonic() + (monotonic() - began) * _REST_FACTOR

    async def _scan(self, topics: set[str] | None) -> None:
        processor, began = self._processor, monotonic()
        summary = await committed(processor.database, operating.survey(processor.store))
        processor.totals.stored = summary
        if self._pressure.needs_count():
            steps = operating.count_waiting(processor.store, PATIENCE_S)
            waiting = await committed(processor.database, steps)
            self._pressure.note_waiting(waiting, monotonic())
        if summary.parked or summary.retrying:
            # Whatever failed before the start is due: this may be the fixed code.
            await self._due.load(_QUEUE_LENGTH, topics, began - self._started_at)
        else:
            self._due.clear()
        now = monotonic()
        self._no_scan_until = now + (now - began) * _SCAN_SPACING
        every_s = _SCAN_WHILE_RETRYING_S if summary.retrying else _SCAN_EVERY_S
        self._scan_at = max(now + every_s, self._no_scan_until)

    async def _prune(self) -> None:
        deadline = monotonic() + _SLICE_S
        while self._pruning and self._prune_at <= monotonic() < deadline:
            if not await committed(self._processor.database, self._pruning.step()):
                self._prune_at = monotonic() + min(self._pruning.keep_s / 10, _DAY_S)
