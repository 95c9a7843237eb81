"""Drives an ``AIOKafkaConsumer``.

Its ``start()`` asks the broker to create a missing topic, and fails if that is refused.
A consumer is therefore started without its subscription, and gets each topic back once
it exists. That, its settings, positions, deserializers and the offsets' metadata need
private attributes. The constructor reads them, so that a release without one fails at
once.
"""

# ruff: noqa: SLF001

import asyncio
import logging
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, NamedTuple

from aiokafka import TopicPartition
from aiokafka.consumer.fetcher import PartitionRecords
from aiokafka.errors import KafkaConnectionError, KafkaError

from walferry.errors import UsageError
from walferry.inbox.brokers.kafka.bookmarks import GroupOffset
from walferry.inbox.brokers.kafka.client import (
    REQUEST_TIMEOUT_S,
    Client,
    undecodable,
)
from walferry.inbox.brokers.receiver import finish_closing
from walferry.inbox.message import Message, read
lazy from walferry.inbox.brokers.kafka.bookkeeper import Commits
lazy from walferry.inbox.brokers.kafka.jumps import Partition

_BOOKMARK_S: Final = 2.0
_log: Final = logging.getLogger("walferry.inbox")
_plain_contains_abort_marker: Final = PartitionRecords._contains_abort_marker


def _contains_abort_marker(records: Any, control_batch: Any) -> bool:
    """Pass a control batch that compaction has emptied, as Java's client does.

    With ``read_committed``, aiokafka would raise there at every start. The relay's
    fencing leaves such batches on a compacted topic.
    """
    markers = [*control_batch]
    return bool(markers) and _plain_contains_abort_marker(records, iter(markers))


PartitionRecords._contains_abort_marker = _contains_abort_marker


class _Failure(NamedTuple):
    """Takes the place of a key or value that could not be deserialized."""

    content: bytes
    error: Exception


def _catching(deserializer: Any) -> Any:
    def deserialize(content: bytes | None) -> object:
        try:
            return deserializer(content)
        except Exception as error:  # noqa: BLE001 - reported with the record
            # A tombstone has nothing to deserialize.
            return None if content is None else _Failure(content, error)

    return deserializer and deserialize


def _read(record: Any) -> Message:
    parts = {"key": record.key, "value": record.value}
    failed = {name: one for name, one in parts.items() if isinstance(one, _Failure)}
    if not failed:
        return read(record)
    contents = {name: one.content for name, one in failed.items()}
    return undecodable(read(replace(record, **contents)), failed.popitem()[1].error)


def _for_client(offsets: Commits) -> dict[TopicPartition, tuple[int, str]]:
    # The NUL keeps confluent-kafka from reading past the end of a label.
    return {
        TopicPartition(*partition): (offset, label and f"{label}\0")
        for partition, (offset, label) in offsets.items()
    }


async def _has_finished(commit: asyncio.Task[bool]) -> bool:
    if not commit.done():
        await asyncio.wait([commit], timeout=REQUEST_TIMEOUT_S)
    if not commit.done():
        _log.warning("offsets are not committed yet: Kafka has not answered")
    return commit.done()


class Aiokafka(Client):
    """The client for aiokafka. If it starts the consumer, it also stops it."""

    def __init__(self, consumer: Any) -> None:
        super().__init__(consumer)
        if consumer._enable_auto_commit or consumer._group_id is None:
            raise UsageError(
                "run() commits an offset only after its event is applied: create the"
                " consumer with a group_id, enable_auto_commit=False,"
                ' auto_offset_reset="earliest" and isolation_level="read_committed"'
            )
        if consumer._auto_offset_reset.lower() == "latest":
            raise UsageError(
                "this consumer skips a partition's events if its group has no offset"
                ' there: create it with auto_offset_reset="earliest". To leave out a'
                " topic's history, first run kafka-consumer-groups.sh --reset-offsets"
                " --to-latest"
            )
        self.group = consumer._group_id
        self._state, self._connections = consumer._subscription, consumer._client
        if not self._state.partitions_auto_assigned():
            raise UsageError(
                "the consumer has no subscription: pass its topics to"
                " AIOKafkaConsumer(), or call subscribe()"
            )
        self._listener = self._state.listener
        self._pattern = self._state.subscribed_pattern
        self._was_started = self._is_started = None not in (
            consumer._fetcher,
            consumer._coordinator,
        )
        self._fetch: asyncio.Task[None] | None = None
        self._commit: asyncio.Task[bool] | None = None
        self._loop_task: asyncio.Task[Any] | None = None
        self.missing_topics = set(consumer.subscription())
        self._is_assigned = dict.fromkeys(self.missing_topics, False)
        # getmany() would raise a deserializer's error without the record.
        self._deserializers = consumer._key_deserializer, consumer._value_deserializer
        self._set_deserializers(*map(_catching, self._deserializers))
        self._plain_commit, consumer.commit = consumer.commit, self._safe_commit

    async def _safe_commit(self, offsets: Any = None) -> None:
        """Replace the consumer's ``commit()``, which a rebalance listener may call.

        Without offsets, that commits the positions, which are past unfinished records.
        """
        if offsets is not None:
            await self._plain_commit(offsets)
            return
        keeper, finished = self.bookkeeper, self.finished_offsets()
        keeper.note_finished(finished)
        # The loop writes their bookmarks, unless one of its handlers is the caller.
        is_loop = asyncio.current_task() is self._loop_task
        with suppress(TimeoutError):
            async with asyncio.timeout(0 if is_loop else _BOOKMARK_S):
                while keeper.is_behind(finished):  # noqa: ASYNC110 - it is rare and brief
                    await asyncio.sleep(0.01)
        if keeper.unsent:
            await self._plain_commit(_for_client(keeper.unsent))

    def _set_deserializers(self, for_key: Any, for_value: Any) -> None:
        for owner in filter(None, [self._consumer, self._consumer._fetcher]):
            owner._key_deserializer, owner._value_deserializer = for_key, for_value

    async def find_topics(self) -> None:
        self._loop_task = asyncio.current_task()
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
            if fetch.cancelled():  # passing that on would look like a requested stop
                raise RuntimeError(
                    "aiokafka has cancelled its own group coordination, as it can when"
                    " max_poll_interval_ms is exceeded: restart the consumer"
                )
            fetch.result()

    async def _get(self, limit: int, timeout_s: float) -> None:
        found = await self._consumer.getmany(
            timeout_ms=timeout_s * 1000, max_records=limit
        )
        for records in found.values():
            for record in records:
                self._add(_read(record))

    def assignment(self) -> set[Partition]:
        return set(self._consumer.assignment())

    def _pause(self, partitions: set[Partition]) -> None:
        self._consumer.pause(*(TopicPartition(*one) for one in partitions))

    def _resume(self, partitions: set[Partition]) -> None:
        own = partitions & self.assignment()
        self._consumer.resume(*(TopicPartition(*one) for one in own))

    def positions(self) -> dict[Partition, int]:
        fetch, subscription = self._fetch, self._state.subscription
        if fetch and fetch.done() and (fetch.cancelled() or fetch.exception()):
            return {}  # it may have moved positions past unread records
        if not (subscription and subscription.assignment):
            return {}
        # Not position(), which waits for Kafka until it has one.
        known = subscription.assignment.all_consumed_offsets()
        return {partition: one.offset for partition, one in known.items()}

    async def is_answering(self) -> bool:
        with suppress(KafkaError, TimeoutError):
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                return (
                    self._is_started and await self._connections.force_metadata_update()
                )
        return False

    def _seek(self, partition: Partition, offset: int) -> bool:
        with suppress(KafkaError):
            self._consumer.seek(TopicPartition(*partition), offset)
            return True
        return False

    async def partitions_of(self, topics: set[str]) -> set[Partition]:
        known = self._consumer.partitions_for_topic
        return {(topic, one) for topic in topics for one in known(topic) or ()}

    async def group_offsets(
        self, partitions: set[Partition]
    ) -> dict[Partition, GroupOffset]:
        asked = [TopicPartition(*one) for one in partitions]
        with suppress(KafkaError, TimeoutError):
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                # Not committed(), which leaves out the metadata.
                found = await self._consumer._coordinator.fetch_committed_offsets(asked)
            return {one: GroupOffset.parse(*found.get(one, (-1, ""))) for one in asked}
        return {}

    async def first_offsets(self, partitions: set[Partition]) -> dict[Partition, int]:
        # All at once: each request waits behind a fetch, for up to fetch_max_wait_ms.
        asked = [TopicPartition(*one) for one in partitions]
        with suppress(KafkaError, TimeoutError):
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                return dict(await self._consumer.beginning_offsets(asked))
        return {}

    async def commit(self, offsets: Commits) -> bool:
        # Cancelling a commit would orphan aiokafka's task for it, whose error asyncio
        # then logs. So a late one continues in the background, ahead of the next.
        if self._commit and not await _has_finished(self._commit):
            return False
        commit = self._commit = asyncio.create_task(
            self._commit_offsets(offsets), name="walferry inbox commit"
        )
        return await _has_finished(commit) and commit.result()

    async def _commit_offsets(self, offsets: Commits) -> bool:
        try:
            await self._plain_commit(_for_client(offsets))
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

    async def close(self) -> None:
        await finish_closing(self._close())

    async def _close(self) -> None:
        for task in filter(None, [self._fetch, self._commit]):
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
        self._set_deserializers(*self._deserializers)
        if not self._was_started:
            await self._stop()
            return
        self._consumer.commit = self._plain_commit
        self.stop_fetching(set())
        for partition, offset in self.first_pending().items():
            self._seek(partition, offset)
