"""From which offsets on the next start has to read back, for each partition.

Everything of ours before them is acknowledged, and lies before the stored position.
They are stored beside the position, now and then: older ones only make the next start
read more.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from cdc.errors import OperatorNeeded
from cdc.outbox.event_position import TRANSACTION_LENGTH

if TYPE_CHECKING:
    from collections.abc import Iterable

VERSION: Final = 1
_KNOWN_PRODUCERS: Final = 8

TRANSACTION: Final = TRANSACTION_LENGTH
"""So long is the part of ``cdc.position`` that all events of a transaction share."""


@dataclass(slots=True)
class TopicOffsets:
    """One topic's.

    Attributes:
        topic_id: another one when the topic was deleted and made again; empty where the
            broker tells none.
        offsets: by partition.

    """

    topic_id: str
    offsets: list[int]


class PublishedOffsets:
    """What a relay stores of the partitions that it has published to.

    Transactions and positions are texts as ``cdc.position`` begins, which compare as
    positions do.

    Attributes:
        topics: by name, as they are stored.
        producer_ids: those that have published, the latest last.
        topic_ids: of the topics that were published to, under either guarantee.
        sent: the last transaction of which an event was sent or read back.
        position: all transactions before it are stored.

    """

    def __init__(
        self,
        topics: dict[str, TopicOffsets] | None = None,
        producer_ids: list[int] | None = None,
        topic_ids: dict[str, str] | None = None,
    ) -> None:
        self.topics = topics or {}
        self.producer_ids = producer_ids or []
        self.topic_ids = topic_ids or {}
        self.sent = self.position = b""
        self._acknowledged: dict[str, list[int]] = {}
        self._sample: dict[str, list[int]] = {}
        self._sample_sent = b""

    def add_producer(self, producer_id: int) -> bool:
        """Take note of who publishes now; tell whether it is the one of before."""
        is_same = self.producer_ids[-1:] == [producer_id]
        if not is_same:
            others = [one for one in self.producer_ids if one != producer_id]
            self.producer_ids = [*others, producer_id][-_KNOWN_PRODUCERS:]
        return is_same

    def known(self, topic: str, topic_id: str) -> list[int]:
        """Return the stored offsets of a topic; none of one that was made again."""
        stored = self.topics.get(topic)
        if stored is None:
            return []
        # What was published to the topic's new log may have begun with its beginning.
        is_same = stored.topic_id == topic_id
        return list(stored.offsets) if is_same else [0] * len(stored.offsets)

    def add(self, topic: str, topic_id: str, offsets: list[int]) -> None:
        """Take a topic's partitions: none before these offsets has to be read back."""
        self.topics[topic] = TopicOffsets(topic_id, offsets)
        self.topic_ids.setdefault(topic, topic_id)
        self._acknowledged[topic] = list(offsets)
        self._sample.pop(topic, None)

    def send(self, headers: Iterable[tuple[str, bytes | None]]) -> None:
        """Take note of the latest event, before it is sent."""
        self.sent = max(self.sent, transaction_of(headers))

    def acknowledged(self, topic: str, partition: int, next_offset: int) -> None:
        """Take note of where our last batch or marker in a partition ends."""
        self._acknowledged[topic][partition] = next_offset

    def stored(self, position: bytes) -> None:
        """Move on, given that all transactions before a position are stored.

        Offsets wait until the position has passed all that had been sent, or read back,
        when they were noted. With partitions added, an event that is still to come can
        stand before acknowledged ones.
        """
        self.position = position
        if position > self.sent:
            self._sample = self._acknowledged
        elif position <= self._sample_sent:
            return
        for topic, offsets in self._sample.items():
            self.topics[topic].offsets = list(offsets)
        self._sample = {name: list(it) for name, it in self._acknowledged.items()}
        self._sample_sent = self.sent

    def document(self) -> bytes:
        """Return the record as JSON."""
        topics = {name: [it.topic_id, it.offsets] for name, it in self.topics.items()}
        members: dict[str, Any] = {
            "version": VERSION,
            "producer_ids": self.producer_ids,
            "topics": topics,
        }
        # Only what ``topics`` does not imply; null stands for a deleted topic.
        implied = {name: it.topic_id for name, it in self.topics.items()}
        if others := {
            name: self.topic_ids.get(name)
            for name in implied | self.topic_ids
            if self.topic_ids.get(name) != implied.get(name)
        }:
            members["topic_ids"] = others
        return json.dumps(members, separators=(",", ":")).encode()


def transaction_of(headers: Iterable[tuple[str, bytes | None]]) -> bytes:
    """Return which transaction an event is of; empty for one read from the table."""
    return (dict(headers).get("cdc.position") or b"")[:TRANSACTION]


def parse(document: bytes | None) -> PublishedOffsets:
    """Read a record; one that cannot be read counts as none.

    Raises OperatorNeeded for another version. The first releases wrote no number.
    """
    if document is None:
        return PublishedOffsets()
    try:
        found = json.loads(document)
        version = found.get("version", VERSION)
        if version != VERSION:
            raise OperatorNeeded(
                f"the read-back offsets in CDC_KAFKA__STATE_TOPIC have format version"
                f" {version!r}, and this release reads version {VERSION}",
                hint="upgrade walferry to the release that wrote them",
            )
        topics = {name: TopicOffsets(*one) for name, one in found["topics"].items()}
        ids: dict[str, str | None] = {
            name: one.topic_id for name, one in topics.items()
        }
        ids |= found.get("topic_ids", {})
        return PublishedOffsets(
            topics,
            [int(one) for one in found["producer_ids"]],
            {name: one for name, one in ids.items() if one is not None},
        )
    except (ValueError, KeyError, TypeError, AttributeError):
        return PublishedOffsets()
