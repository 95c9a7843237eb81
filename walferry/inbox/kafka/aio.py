"""Drives an ``AIOKafkaConsumer``.

Its ``start()`` asks the broker to create a missing topic, and fails if that is refused.
A consumer is therefore started without its subscription, and gets each topic back once
it exists. That and its settings need private attributes. The constructor reads them
all, so that a release without one fails at once.
"""

# ruff: noqa: SLF001
from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import Any, Final

from aiokafka import TopicPartition
from aiokafka.errors import KafkaConnectionError, KafkaError

from walferry.errors import UsageError
from walferry.inbox.kafka.client import REQUEST_TIMEOUT_S, Client, Partition
from walferry.inbox.message import read

_log: Final = logging.getLogger("walferry.inbox")


class Aiokafka(Client):
    """The client for aiokafka. If it starts the consumer, it also stops it."""

    def __init__(self, consumer: Any) -> None:
        super().__init__(consumer)
        if consumer._enable_auto_commit or consumer._group_id is None:
            raise UsageError(
                "run() commits an offset only after its event is applied: create the"
                " consumer with enable_auto_commit=False and a group_id"
            )
        self._state, self._connections = consumer._subscription, consumer._client
        if not self._state.partitions_auto_assigned():
            raise UsageError(
                "the consumer has no subscription: pass its topics to"
                " AIOKafkaConsumer(), or call subscribe()"
            )
        self._listener = self._state.listener
        self._pattern = self._state.subscribed_pattern
        self._was_started = self._is_started = consumer._fetcher is not None
        self._is_paused = False
        self._fetch: asyncio.Task[None] | None = None
        self.missing_topics = set(consumer.subscription())

    async def find_topics(self) -> None:
        if not (self._is_started or await self._start()) or not self.missing_topics:
            return
        found: set[str] = set()
        with suppress(KafkaError, TimeoutError):
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                found = self.missing_topics & await self._consumer.topics()
        if found:
            self.missing_topics = self.missing_topics - found
            if not self._was_started:
                topics = [*self._consumer.subscription(), *found]
                self._consumer.subscribe(topics, listener=self._listener)
            self._connections.force_metadata_update()

    async def _start(self) -> bool:
        self._state.unsubscribe()
        self._connections.set_topics([])
        try:
            await self._consumer.start()
        except KafkaConnectionError as error:
            _log.warning("waiting for Kafka: %s", error)
            return False
        if self._pattern:
            self._consumer.subscribe(pattern=self._pattern, listener=self._listener)
        self._is_started = True
        return True

    async def poll(self, limit: int, timeout_s: float) -> None:
        if not self._is_started:
            await asyncio.sleep(timeout_s)
            return
        # getmany() ignores its timeout during a rebalance, and cancelling it disables
        # max_poll_interval_ms for good. So it continues in the background.
        fetch = self._fetch = self._fetch or asyncio.create_task(
            self._get(limit, timeout_s), name="walferry inbox fetch"
        )
        await asyncio.wait([fetch], timeout=timeout_s + 0.1)
        if fetch.done():
            self._fetch = None
            fetch.result()

    async def _get(self, limit: int, timeout_s: float) -> None:
        found = await self._consumer.getmany(
            timeout_ms=timeout_s * 1000, max_records=limit
        )
        for records in found.values():
            self.pending.extend(map(read, records))

    def assignment(self) -> set[Partition]:
        return set(self._consumer.assignment())

    def pause(self) -> None:
        self._consumer.pause(*self._consumer.assignment())
        self._is_paused = True

    def resume(self) -> None:
        if self._is_paused:
            self._consumer.resume(*self._consumer.assignment())
            self._is_paused = False

    async def commit(self, partitions: set[Partition]) -> bool:
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                offsets = {
                    one: await self._consumer.position(TopicPartition(*one))
                    for one in partitions
                }
                if self._fetch and self._fetch.done() and self._fetch.exception():
                    return False  # it may have moved positions past unread records
                offsets |= self.first_pending()
                await self._consumer.commit(
                    {TopicPartition(*one): offset for one, offset in offsets.items()}
                )
        except (KafkaError, TimeoutError) as error:
            _log.warning("offsets were not committed: %r", error)
            return False
        return True

    async def _stop(self) -> None:
        try:
            async with asyncio.timeout(3 * REQUEST_TIMEOUT_S):
                await self._consumer.stop()
        except TimeoutError:
            _log.warning("stopped without leaving the group: Kafka did not answer")
            await self._consumer._fetcher.close()  # the remaining steps of stop()
            await self._connections.close()

    async def release(self) -> None:
        if self._fetch:
            self._fetch.cancel()
            await asyncio.gather(self._fetch, return_exceptions=True)
        if not self._was_started:
            await self._stop()
            return
        self.resume()
        for partition, offset in self.first_pending().items():
            self._consumer.seek(TopicPartition(*partition), offset)
