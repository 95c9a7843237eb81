"""The loop behind ``Inbox.run()``, for every broker: receive, apply, acknowledge.

A message that fails is finished too: it waits in the table for its retries. After a
transient error, the loop waits and receives nothing new.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from contextlib import suppress
from math import inf
from time import monotonic
from typing import TYPE_CHECKING, Final

from walferry.errors import UsageError
from walferry.inbox.backpressure import Backpressure
from walferry.inbox.batch_sizes import BatchSizes
from walferry.inbox.processing import Retries
from walferry.inbox.retrying import time_to_park_s
from walferry.inbox.signals import set_by_signal
from walferry.inbox.transient import is_read_only
from walferry.inbox.upkeep import Upkeep
from walferry.transactions import reconnects

if TYPE_CHECKING:
    from collections.abc import Sequence

    from walferry.inbox.processing import Processor, Result
    from walferry.inbox.pruning import Pruning
    from walferry.inbox.receiver import Receiver

_POLL_S: Final = 0.25
_MOMENT_S: Final = 0.001
# Kafka's default max.poll.interval.ms, after which the group gives up on a member too.
_STUCK_S: Final = 300.0
# How long a connection that cannot be replaced gets to become writable.
_READ_ONLY_S: Final = 30.0
_log: Final = logging.getLogger("walferry.inbox")


class _Interrupted(Exception):
    """The wait for a retry has ended early, and the message is not finished."""


class Loop:
    """One call of ``Inbox.run()``, which describes the arguments."""

    def __init__(
        self,
        receiver: Receiver,
        processor: Processor,
        *,
        batch_size: int,
        retry_delay_s: float | None,
        pruning: Pruning | None,
        stop: threading.Event | asyncio.Event | None,
    ) -> None:
        self._processor = processor
        self._sizes = BatchSizes(batch_size)
        self._retries = Retries(retry_delay_s, inf, self._wait)
        self._receiver = receiver
        pause_s = time_to_park_s(processor.attempts, retry_delay_s)
        self._pressure = Backpressure(pause_s, receiver.source_of)
        self._upkeep = Upkeep(processor, pruning, retry_delay_s, self._pressure)
        self._signalled = threading.Event()
        self._stop = stop or self._signalled
        self._polled_at = monotonic()
        self._reported: dict[str, str] = {}
        self._read_only_since = inf
        self._is_idle = True
        self._error: str | None = None
        self.has_ended = False

    @property
    def is_alive(self) -> bool:
        return not self.has_ended and monotonic() - self._polled_at < _STUCK_S

    @property
    def error(self) -> str | None:
        return self._error or self._upkeep.error or self._receiver.error

    async def run(self) -> None:
        try:
            with set_by_signal(self._signalled):
                while not self._is_stopping():
                    await self._turn()
                await self._receiver.acknowledge()
        except asyncio.CancelledError:
            await self._receiver.acknowledge()
            raise
        except Exception as error:
            # In a background task, nobody may see the exception until shutdown.
            _log.exception("consumer %r has stopped", self._processor.consumer)
            self._error = repr(error)
            raise
        finally:
            self.has_ended = True
            await self._receiver.close()

    async def _turn(self) -> None:
        """Do the upkeep that is due, receive if necessary, and run one transaction."""
        receiver = self._receiver
        await self._keep_up(is_idle=self._is_idle)
        receiver.pause(self._sources_to_pause())
        if not receiver.pending:
            timeout_s = 0 if self._upkeep.has_work() else _POLL_S
            await receiver.receive(self._sizes.limit, timeout_s)
            self._polled_at, self._is_idle = monotonic(), not receiver.pending
        elif monotonic() - self._polled_at > _POLL_S:
            await self._keep_alive(0)
        if receiver.pending:
            with suppress(_Interrupted):
                self._finish(
                    await self._processor.process_next(
                        receiver.pending, self._sizes, self._retries
                    )
                )
            self._error, self._read_only_since = None, inf

    async def _keep_up(self, *, is_idle: bool) -> None:
        if self._upkeep.is_due(is_idle=is_idle):
            await self._upkeep.run(self._receiver.topics())

    async def _keep_alive(self, wait_s: float) -> None:
        await self._receiver.keep_alive(wait_s)
        self._polled_at = monotonic()

    def _sources_to_pause(self) -> set[str]:
        reasons = self._pressure.reasons()
        for source, reason in reasons.items() - self._reported.items():
            _log.warning("slowing down topic %r: %s", source, reason)
        for source in self._reported.keys() - reasons.keys():
            _log.warning("topic %r is back at full speed", source)
        self._reported = reasons
        return self._pressure.paused(monotonic()) if reasons else set()

    def _finish(self, results: Sequence[Result]) -> None:
        now = monotonic()
        for result in results:
            self._pressure.note(self._receiver.finish().topic, result, now)
        if "retrying" in results:
            self._upkeep.expect_retries()

    async def _wait(self, seconds: float, error: Exception | None) -> None:
        """Wait for the message's next try, unless the message or the loop goes."""
        self._error = repr(error)
        self._require_way_to_primary(error)
        deadline, pending = monotonic() + seconds, self._receiver.pending
        message = pending[0]
        # The try may have waited for the database, and so may the upkeep.
        await self._keep_alive(_MOMENT_S)
        while True:
            # The message may need the effect of a stored one.
            await self._keep_up(is_idle=False)
            await self._keep_alive(min(max(deadline - monotonic(), _MOMENT_S), _POLL_S))
            if self._is_stopping() or not pending or pending[0] is not message:
                raise _Interrupted
            if monotonic() >= deadline:
                return

    def _require_way_to_primary(self, error: Exception | None) -> None:
        if not is_read_only(error) or reconnects(self._processor.database):
            self._read_only_since = inf
            return
        self._read_only_since = min(self._read_only_since, monotonic())
        if monotonic() - self._read_only_since > _READ_ONLY_S:
            raise UsageError(
                "the database stays read-only, and run() cannot replace a bare"
                " connection: restart the consumer, and give run() a pool or an engine"
            ) from error

    def _is_stopping(self) -> bool:
        return self._signalled.is_set() or self._stop.is_set()
