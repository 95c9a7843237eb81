"""The partition count by which each topic's keys are hashed. Does no I/O.

Hashing by a higher count moves most keys, so that a key's new events can overtake those
that wait in its old partition. The relay therefore keeps the count that it first used,
until ``CDC_KAFKA__KEY_PARTITIONS`` names the count that the topic now has. Any other
value is ignored, so that a typo or an outdated setting moves no key.

A compacted topic's keys must stay for good, or their outdated values would remain in
the old partitions. An operator can do nothing about that, so it raises no alarm.
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple

from slots.state import Finding, Kind, Level


class KeyCount(NamedTuple):
    """A partition count, and the id of its topic; that is empty before Kafka 2.8."""

    topic_id: str
    partitions: int

    def is_for(self, topic_id: str) -> bool:
        """Return False if ``topic_id`` shows that the topic was recreated."""
        return not (self.topic_id and topic_id) or self.topic_id == topic_id


class KeyPartitions:
    """Chooses each topic's count, and reports the partitions that keys do not use.

    Args:
        accepted: the counts that the operator has set, by topic.
        stored: returns the counts that are stored with the position that was last
            read. They are updated in place.

    """

    def __init__(
        self, accepted: Mapping[str, int], stored: Callable[[], dict[str, KeyCount]]
    ) -> None:
        self._accepted = accepted
        self._stored = stored
        self._in_kafka: dict[str, KeyCount] = {}
        self._is_compacted: dict[tuple[str, KeyCount], bool] = {}

    def __contains__(self, topic: str) -> bool:
        return topic in self._stored()

    def count(self, topic: str, topic_id: str, partitions: int) -> int:
        """Return the count to hash by, for a topic that has ``partitions`` in Kafka."""
        known = self._stored().get(topic)
        if known is None or not known.is_for(topic_id):
            return partitions
        if self._accepted.get(topic) == partitions:
            return partitions
        return min(known.partitions, partitions)

    def keep(self, topic: str, topic_id: str, partitions: int) -> int:
        """Return what :meth:`count` does, and have it stored."""
        count = self.count(topic, topic_id, partitions)
        _raise_to(self._stored(), topic, KeyCount(topic_id, count))
        _raise_to(self._in_kafka, topic, KeyCount(topic_id, partitions))
        return count

    def forget(self, topic: str) -> None:
        """Drop the count of a topic that was deleted."""
        self._stored().pop(topic, None)
        self._in_kafka.pop(topic, None)

    def awaiting_policy(self) -> list[str]:
        """Return the grown topics that :meth:`set_compacted` has not yet been told of.

        They raise no alarm until then.
        """
        return [one[0] for one in self._grown() if one not in self._is_compacted]

    def set_compacted(self, topic: str, *, is_compacted: bool) -> None:
        """Note a grown topic's policy, until it grows again or is recreated."""
        self._is_compacted[topic, self._in_kafka[topic]] = is_compacted

    def alarm(self) -> Finding | None:
        """Return the alarm for topics whose keys could use more partitions."""
        stored = self._stored()
        grown = {
            topic: count.partitions
            for topic, count in self._grown()
            if self._is_compacted.get((topic, count)) is False
        }
        if not grown:
            return None
        text = "; ".join(
            f"topic {topic} has {partitions} partitions, but its keys stay in the first"
            f" {stored[topic].partitions}"
            for topic, partitions in grown.items()
        )
        counts = {**self._accepted, **grown}
        value = ",".join(f"{topic}:{count}" for topic, count in counts.items())
        return Finding(
            Kind.PARTITIONS_ADDED,
            Level.WARNING,
            f"{text}, so that they keep their order",
            "if the topic is compacted, allow DescribeConfigs on it and restart the"
            " relays. Otherwise, to use all: restart its consumers; stop the relays and"
            " its other producers, which must all switch together; wait until"
            " `cdc consumers --max-age 0s` passes; start the relays with"
            f" CDC_KAFKA__KEY_PARTITIONS={value}",
        )

    def _grown(self) -> list[tuple[str, KeyCount]]:
        stored = self._stored()
        return [
            (topic, count)
            for topic, count in sorted(self._in_kafka.items())
            if topic in stored and stored[topic].partitions < count.partitions
        ]


def _raise_to(counts: dict[str, KeyCount], topic: str, new: KeyCount) -> None:
    # A topic never loses partitions, so a lower count comes from a lagging broker.
    old = counts.get(topic)
    if old is not None and old.is_for(new.topic_id):
        new = KeyCount(
            new.topic_id or old.topic_id, max(old.partitions, new.partitions)
        )
    counts[topic] = new
