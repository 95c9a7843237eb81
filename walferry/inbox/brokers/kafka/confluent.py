"""Drives a ``confluent_kafka.Consumer``, which does not reveal its settings."""

import logging
import re
from contextlib import suppress
from functools import partial
from typing import Any, Final

from confluent_kafka import KafkaError, KafkaException, TopicPartition
from confluent_kafka.error import (
    ConsumeError,
    KeyDeserializationError,
    ValueDeserializationError,
)

from walferry.errors import UsageError
from walferry.inbox.brokers.kafka.bookmarks import GroupOffset
from walferry.inbox.brokers.kafka.client import (
    REQUEST_TIMEOUT_S,
    Client,
    undecodable,
)
from walferry.inbox.message import Message, read
lazy from walferry.inbox.brokers.kafka.bookkeeper import Commits
lazy from walferry.inbox.brokers.kafka.jumps import Partition

_MISSING_TOPIC: Final = {"UNKNOWN_TOPIC_OR_PART", "_UNKNOWN_TOPIC"}
# librdkafka recovers from these by itself. Any other error is raised, because after
# some, such as an unsupported compression, it would continue behind the unread records.
_TRANSIENT: Final = {
    *("_TRANSPORT", "_RESOLVE", "_ALL_BROKERS_DOWN", "NETWORK_EXCEPTION"),
    *("_TIMED_OUT", "_TIMED_OUT_QUEUE", "REQUEST_TIMED_OUT", "_DESTROY_BROKER"),
    *("_UNKNOWN_PARTITION", "UNKNOWN_TOPIC_ID", "BROKER_NOT_AVAILABLE"),
    *("LEADER_NOT_AVAILABLE", "NOT_LEADER_FOR_PARTITION", "REPLICA_NOT_AVAILABLE"),
    *("_WAIT_COORD", "NOT_COORDINATOR", "COORDINATOR_NOT_AVAILABLE"),
    *("COORDINATOR_LOAD_IN_PROGRESS", "REBALANCE_IN_PROGRESS", "_ASSIGNMENT_LOST"),
    *("_MAX_POLL_EXCEEDED", "UNKNOWN_MEMBER_ID", "ILLEGAL_GENERATION"),
}
# librdkafka never repeats that request, whatever the error's code, so it would not
# fetch those partitions before the next rebalance. The same text without a number is
# about an earlier assignment, and harmless.
_GAVE_UP: Final = re.compile(r"Failed to fetch committed offsets for \d+ partition")
# As librdkafka serializes a member for a transaction: its generation, then its group.
_GROUP: Final = re.compile(rb"CGMDv\d+:.{4}([^\0]*)\0", re.DOTALL)
_log: Final = logging.getLogger("walferry.inbox")


class Confluent(Client):
    """The client for confluent-kafka."""

    def __init__(self, consumer: Any) -> None:
        super().__init__(consumer)
        try:
            # This stores nothing, but is refused while the client does it by itself.
            with suppress(AttributeError):  # an application's wrapper may not have it
                consumer.store_offsets(offsets=[])
        except KafkaException:
            raise UsageError(
                "this consumer stores the offsets of unfinished events"
                " (enable.auto.offset.store), so a restart could skip them: create it"
                " as Consumer(walferry.inbox.confluent_settings(settings)), and remove"
                " any commit() from its on_revoke callback, where it would then raise"
            ) from None
        with suppress(AttributeError):
            if found := _GROUP.match(consumer.consumer_group_metadata()):
                self.group = found[1].decode(errors="replace")

    async def find_topics(self) -> None:
        if self.missing_topics:
            # Asking for a topic by name could create it.
            with suppress(KafkaException):
                found = self._consumer.list_topics(timeout=REQUEST_TIMEOUT_S)
                self.missing_topics = self.missing_topics - set(found.topics)

    async def poll(self, limit: int, timeout_s: float) -> None:
        # Not consume(), which waits until its batch is full.
        for number in range(limit):
            try:
                record = self._consumer.poll(0 if number else timeout_s)
            except (KeyDeserializationError, ValueDeserializationError) as failure:
                self._add(_without_deserializer(failure))
                continue
            except ConsumeError as failure:  # an error of a DeserializingConsumer
                record = failure.kafka_message
            if record is None:
                return
            if (error := record.error()) is None:
                self._add(read(record))
            else:
                self._note(error, record.topic())

    def _note(self, error: Any, topic: str | None) -> None:
        if error.name() == "_PARTITION_EOF":
            return
        if _GAVE_UP.match(error.str()):
            reason = (
                f"{error.str()}; confluent-kafka does not ask again, and would never"
                " read those partitions: restart the process, or close this Consumer"
                " and pass run() a new one"
            )
            raise KafkaException(KafkaError(error.code(), reason))
        if error.name() in _MISSING_TOPIC:
            if topic and not topic.startswith("^"):  # a pattern
                self.missing_topics = self.missing_topics | {topic}
        elif error.fatal() or not (error.retriable() or error.name() in _TRANSIENT):
            raise KafkaException(error)
        _log.warning("waiting for Kafka: %s", error.str())

    def assignment(self) -> set[Partition]:
        return {(one.topic, one.partition) for one in self._consumer.assignment()}

    def _pause(self, partitions: set[Partition]) -> None:
        self._consumer.pause(_listed(partitions))

    def _resume(self, partitions: set[Partition]) -> None:
        # Revoked partitions too, or they would still be paused when they come back.
        self._consumer.resume(_listed(partitions))

    def positions(self) -> dict[Partition, int]:
        found = self._consumer.position(_listed(self.assignment()))
        # An offset is negative until the first record after a rebalance.
        return {
            (one.topic, one.partition): one.offset for one in found if one.offset >= 0
        }

    async def is_answering(self) -> bool:
        try:
            if assigned := _listed(self.assignment()):
                self._consumer.committed(assigned[:1], timeout=REQUEST_TIMEOUT_S)
            else:  # a larger reply
                self._consumer.list_topics(timeout=REQUEST_TIMEOUT_S)
        except KafkaException:
            return False
        return True

    def _seek(self, partition: Partition, offset: int) -> bool:
        with suppress(KafkaException):
            self._consumer.seek(TopicPartition(*partition, offset))
            return True
        return False

    async def partitions_of(self, topics: set[str]) -> set[Partition]:
        # One request, because each waits behind a fetch, for up to fetch.wait.max.ms.
        # It can name only one topic, or else lists them all.
        sole = min(topics) if len(topics) == 1 else None
        with suppress(KafkaException):
            found = self._consumer.list_topics(sole, timeout=REQUEST_TIMEOUT_S).topics
            known = topics & found.keys()
            return {(topic, one) for topic in known for one in found[topic].partitions}
        return set()

    async def group_offsets(
        self, partitions: set[Partition]
    ) -> dict[Partition, GroupOffset]:
        with suppress(KafkaException):
            found = self._consumer.committed(_listed(partitions), REQUEST_TIMEOUT_S)
            return {
                (one.topic, one.partition): GroupOffset.parse(
                    one.offset, _metadata(one)
                )
                for one in found
                if not one.error
            }
        return {}

    async def first_offsets(self, partitions: set[Partition]) -> dict[Partition, int]:
        firsts = {}
        for partition in partitions:
            if (first := self._first_offset(partition)) is None:
                break  # each further one could take as long
            firsts[partition] = first
        return firsts

    def _first_offset(self, partition: Partition) -> int | None:
        ask = partial(self._consumer.get_watermark_offsets, TopicPartition(*partition))
        with suppress(KafkaException):
            # Each fetch updates the cache, whereas a request would wait behind one.
            for options in {"cached": True}, {"timeout": REQUEST_TIMEOUT_S}:
                if (marks := ask(**options)) and marks[0] >= 0:
                    return int(marks[0])
        return None

    async def commit(self, offsets: Commits) -> bool:
        known = [TopicPartition(*one, *commit) for one, commit in offsets.items()]
        try:
            # A synchronous commit has no time limit, so read the result back instead.
            self._consumer.commit(offsets=known, asynchronous=True)
            stored = self._consumer.committed(known, timeout=REQUEST_TIMEOUT_S)
        except KafkaException as error:
            _log.warning("offsets were not committed: %s", error)
            return False
        return all(offsets[one.topic, one.partition][0] == one.offset for one in stored)

    async def close(self) -> None:
        self.stop_fetching(set())
        for partition, offset in self.first_pending().items():
            self._seek(partition, offset)


def _without_deserializer(failure: Any) -> Message:
    message = read(failure.kafka_message)
    if message.value is None and isinstance(failure, ValueDeserializationError):
        return message  # a tombstone has nothing to deserialize
    return undecodable(message, failure.exception)


def _metadata(committed: Any) -> str | None:
    try:
        return committed.metadata  # type: ignore[no-any-return]
    except UnicodeDecodeError as error:  # it reads past the end of other clients' text
        return bytes(error.object).decode(errors="replace")


def _listed(partitions: set[Partition]) -> list[TopicPartition]:
    return [TopicPartition(*partition) for partition in partitions]
