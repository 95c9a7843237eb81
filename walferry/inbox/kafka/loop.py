"""The loop behind ``Inbox.run()``: poll, apply, and now and then commit offsets.

It needs no rebalance listener. Every owner of a partition starts at an offset below
which all is finished, and proceeds in order. If two overlap, the slower one only finds
duplicates.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import threading
from contextlib import suppress
from math import inf
from time import monotonic
from typing import TYPE_CHECKING, Any, Final

from walferry.errors import UsageError
from walferry.inbox.kafka.client import partition_of
from walferry.inbox.kafka.signals import set_by_signal
from walferry.inbox.kafka.upkeep import Upkeep
from walferry.inbox.processing import Retries
from walferry.transactions import is_async

if TYPE_CHECKING:
    from datetime import timedelta

    from walferry.inbox.kafka.client import Client, Partition
    from walferry.inbox.processing import Processor

_POLL_S: Final = 0.25
_COMMIT_EVERY_S: Final = 1.0
_FIND_TOPICS_EVERY_S: Final = 3.0
# Kafka's default max.poll.interval.ms, after which the group gives up on a member too.
_STUCK_S: Final = 300.0
_log: Final = logging.getLogger("walferry.inbox")


class _Interrupted(Exception):
    """The wait for a retry has ended early, and the record is not finished."""


class Loop:
    """One call of ``Inbox.run()``, which describes the arguments."""

    def __init__(
        self,
        consumer: Any,
        processor: Processor,
        *,
        batch_size: int,
        retry_delay_s: float | None,
        keep: timedelta | None,
        stop: threading.Event | asyncio.Event | None,
    ) -> None:
        if type(batch_size) is not int or batch_size < 1:
            raise UsageError(f"batch_size must be 1 or more, not {batch_size!r}")
        self._client = _client(consumer, processor.database)
        self._processor = processor
        self._batch_size = batch_size
        self._retries = Retries(retry_delay_s, inf, self._wait)
        self._upkeep = Upkeep(processor, keep)
        self._signalled = threading.Event()
        self._stop = stop or self._signalled
        self._uncommitted: set[Partition] = set()
        self._polled_at = self._commit_at = self._find_topics_at = monotonic()
        self._reported_missing: set[str] = set()
        self._error: str | None = None
        self.has_ended = False

    @property
    def is_alive(self) -> bool:
        return not self.has_ended and monotonic() - self._polled_at < _STUCK_S

    @property
    def error(self) -> str | None:
        topics = ", ".join(sorted(self._reported_missing))
        missing = f"cannot find the topic {topics}" if topics else None
        return self._error or self._upkeep.error or missing

    async def run(self) -> None:
        try:
            with set_by_signal(self._signalled):
                while not self._is_stopping():
                    await self._turn()
                await self._commit()
        except asyncio.CancelledError:
            await self._commit()
            raise
        except Exception as error:
            # In a background task, nobody may see the exception until shutdown.
            _log.exception("consumer %r has stopped", self._processor.consumer)
            self._error = repr(error)
            raise
        finally:
            self.has_ended = True
            await self._client.release()

    async def _turn(self) -> None:
        pending = self._client.pending
        if self._upkeep.is_due():
            await self._upkeep.run({topic for topic, _ in self._client.assignment()})
        if not pending:
            self._client.resume()
            await self._poll(self._batch_size, _POLL_S)
            if outcomes := await self._processor.try_batch(list(pending)):
                self._finish(len(outcomes))
        elif monotonic() - self._polled_at > _COMMIT_EVERY_S:
            await self._stay_in_group(0)
        if pending:
            with suppress(_Interrupted):
                await self._processor.process(pending[0], self._retries)
                self._finish(1)
            self._error = None

    def _finish(self, count: int) -> None:
        for _ in range(count):
            self._uncommitted.add(partition_of(self._client.pending.popleft()))

    async def _wait(self, seconds: float, error: Exception | None) -> None:
        """Wait for a record's next attempt, unless its partition or the loop goes."""
        self._error = repr(error) if error else None
        deadline, pending = monotonic() + seconds, self._client.pending
        record = pending[0]
        while True:
            await self._stay_in_group(min(max(deadline - monotonic(), 0), _POLL_S))
            if self._is_stopping() or not pending or pending[0] is not record:
                raise _Interrupted
            if monotonic() >= deadline:
                return

    async def _stay_in_group(self, timeout_s: float) -> None:
        """Poll without fetching, and leave revoked partitions to their new owner."""
        self._client.pause()
        await self._poll(1, timeout_s)  # a newly assigned partition is not yet paused
        assigned, pending = self._client.assignment(), self._client.pending
        kept = [record for record in pending if partition_of(record) in assigned]
        pending.clear()
        pending.extend(kept)

    async def _poll(self, limit: int, timeout_s: float) -> None:
        if monotonic() >= self._commit_at:
            await self._commit()
        if monotonic() >= self._find_topics_at:
            await self._find_topics()
        await self._client.poll(limit, timeout_s)
        self._polled_at = monotonic()

    async def _commit(self) -> None:
        self._uncommitted &= self._client.assignment()
        if self._uncommitted and await self._client.commit(self._uncommitted):
            self._uncommitted.clear()
        self._commit_at = monotonic() + _COMMIT_EVERY_S

    async def _find_topics(self) -> None:
        await self._client.find_topics()
        for topic in self._client.missing_topics - self._reported_missing:
            _log.warning("waiting for topic %r, which Kafka has not listed", topic)
        self._reported_missing = set(self._client.missing_topics)
        self._find_topics_at = monotonic() + _FIND_TOPICS_EVERY_S

    def _is_stopping(self) -> bool:
        return self._signalled.is_set() or self._stop.is_set()


def _client(consumer: Any, database: Any) -> Client:
    if is_async(database):
        if hasattr(consumer, "getmany"):
            from walferry.inbox.kafka.aio import Aiokafka

            return Aiokafka(consumer)
    elif hasattr(consumer, "consume") and hasattr(consumer, "list_topics"):
        from walferry.inbox.kafka.confluent import Confluent

        if not inspect.iscoroutinefunction(consumer.poll):
            return Confluent(consumer)
    raise UsageError(
        f"run() cannot use {type(consumer).__name__} with {type(database).__name__}:"
        " pass confluent-kafka's Consumer with a synchronous database, or an"
        " AIOKafkaConsumer with an asynchronous one. For other clients, call process()"
    )
