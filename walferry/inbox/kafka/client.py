"""The receiver for Kafka, whatever the library of the application's consumer.

It needs no rebalance listener. Every owner of a partition starts at an offset below
which all is finished, and proceeds in order.
"""

from __future__ import annotations

import logging
from abc import abstractmethod
from dataclasses import fields
from time import monotonic
from typing import Any, Final

from walferry.inbox.message import Message, Undecodable
from walferry.inbox.receiver import Receiver
from walferry.inbox.status import SourceStatus

Partition = tuple[str, int]

REQUEST_TIMEOUT_S: Final = 5.0
_COMMIT_EVERY_S: Final = 1.0
_FIND_TOPICS_EVERY_S: Final = 3.0
_log: Final = logging.getLogger("walferry.inbox")


def partition_of(message: Message) -> Partition:
    return message.topic, message.partition or 0


def undecodable(message: Message, error: BaseException) -> Undecodable:
    """Mark a record with its deserializer's error."""
    kinds = {kind.__name__ for kind in type(error).__mro__}
    # json, pydantic and the codecs; confluent-kafka's own formats; protobuf.
    is_malformed = bool(kinds & {"ValueError", "SerializationError", "DecodeError"})
    content = {one.name: getattr(message, one.name) for one in fields(Message)}
    return Undecodable(**content, error=error, is_malformed=is_malformed)


class Client(Receiver):
    """Wraps a consumer. Every record below its position has arrived, or was finished.

    Attributes:
        missing_topics: the subscribed topics that are not known to exist.

    """

    def __init__(self, consumer: Any) -> None:
        super().__init__()
        self._consumer = consumer
        self.missing_topics: set[str] = set()
        self._reported_missing: set[str] = set()
        self._paused_partitions: set[Partition] = set()
        self._uncommitted: set[Partition] = set()
        self._is_assigned: dict[str, bool] = {}  # for each topic that it has seen
        self._commit_at = self._find_topics_at = monotonic()

    @property
    def error(self) -> str | None:
        topics = ", ".join(sorted(self._reported_missing))
        return f"cannot find the topic {topics}" if topics else None

    def status(self) -> list[SourceStatus]:
        sources = {
            topic: SourceStatus(topic, "consuming")
            if is_assigned
            else SourceStatus(topic, "standing_by", "it has no partition")
            # confluent-kafka does not reveal its subscription.
            for topic, is_assigned in (self._is_assigned or {"": False}).items()
        }
        for topic in self._reported_missing:
            sources[topic] = SourceStatus(topic, "waiting", self.error)
        return list(sources.values())

    def source_of(self, topic: str) -> str:
        return topic

    def topics(self) -> set[str]:
        return {topic for topic, _ in self.assignment()}

    async def receive(self, limit: int, timeout_s: float) -> None:
        self.stop_fetching(self.paused)
        has_older = bool(self._unfinished)
        await self._poll(limit, timeout_s)
        if has_older:
            self._drop_revoked()

    async def keep_alive(self, wait_s: float) -> None:
        # Pausing makes librdkafka discard what it has prefetched. So between two
        # transactions, it is cheaper to accept one more record.
        self.stop_fetching(None if wait_s else self.paused)
        await self._poll(1, wait_s)
        self._drop_revoked()

    def _note_finished(self, message: Message) -> None:
        self._uncommitted.add(partition_of(message))

    async def acknowledge(self) -> None:
        self._uncommitted &= self.assignment()
        if self._uncommitted and await self.commit(self._uncommitted):
            self._uncommitted.clear()
        self._commit_at = monotonic() + _COMMIT_EVERY_S

    async def _poll(self, limit: int, timeout_s: float) -> None:
        if monotonic() >= self._commit_at:
            await self.acknowledge()
            known = dict.fromkeys(self._is_assigned, False)
            self._is_assigned = known | dict.fromkeys(self.topics(), True)
        if monotonic() >= self._find_topics_at:
            await self.find_topics()
            for topic in self.missing_topics - self._reported_missing:
                _log.warning("waiting for topic %r, which Kafka has not listed", topic)
            self._reported_missing = set(self.missing_topics)
            self._find_topics_at = monotonic() + _FIND_TOPICS_EVERY_S
        await self.poll(limit, timeout_s)

    def _drop_revoked(self) -> None:
        """Leave the records of revoked partitions to their new owner."""
        assigned = self.assignment()
        records = self._unfinished.values()
        self._revoke([one for one in records if partition_of(one) not in assigned])

    def stop_fetching(self, topics: set[str] | None) -> None:
        """Stop fetching from these topics, or all of them; resume the others."""
        wanted = set()
        if topics is None or topics:
            assigned = self.assignment()
            wanted = {one for one in assigned if topics is None or one[0] in topics}
        if others := self._paused_partitions - wanted:
            self._resume(others)
        if wanted:  # also those paused before, as a rebalance may have resumed them
            self._pause(wanted)
        self._paused_partitions = wanted

    def first_pending(self) -> dict[Partition, int]:
        """Return the lowest unfinished offset of each assigned partition with one."""
        assigned = self.assignment()
        records = self._unfinished.values()
        places = ((partition_of(one), one.offset or 0) for one in records)
        lowest = dict(sorted(places, reverse=True))
        return {partition: lowest[partition] for partition in assigned & set(lowest)}

    @abstractmethod
    async def find_topics(self) -> None:
        """Look for missing topics, which the libraries do only every five minutes."""

    @abstractmethod
    async def poll(self, limit: int, timeout_s: float) -> None:
        """Let up to ``limit`` records arrive, waiting only for the first."""

    @abstractmethod
    def assignment(self) -> set[Partition]:
        """Return the partitions that the consumer owns, as far as it knows."""

    @abstractmethod
    def _pause(self, partitions: set[Partition]) -> None: ...

    @abstractmethod
    def _resume(self, partitions: set[Partition]) -> None:
        """Resume partitions, some of which may have been revoked."""

    @abstractmethod
    async def commit(self, partitions: set[Partition]) -> bool:
        """Commit each partition up to its first pending record; False on a failure."""

    @abstractmethod
    async def close(self) -> None:
        """Hand the consumer back, so that its next poll returns the pending records."""
