"""The offsets at which the relay has seen nothing but transaction markers.

Most consumers commit the offset after their last event, and so stay in front of the
markers that follow it. Once retention has deleted those, Kafka can no longer tell such
a group from one that has missed events. ``cdc consumers`` tells them apart by these
ranges, which are one record in the position topic. Losing it only makes such a group
unknown.
"""

import json
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from cdc.sinks.kafka.stores.indexed_log import read_latest
lazy from cdc.sinks.kafka.client.cluster import KafkaClient

_VERSION: Final = 1
_KEPT: Final = 3
"""Ranges per partition. An older one matters only to a group that has left events
unread through several starts of the relay, or for most of a day."""


class Log(NamedTuple):
    """A partition of one topic, and not of a later topic with the same name."""

    topic: str
    topic_id: str
    partition: int


@dataclass(slots=True)
class MarkerRanges:
    """Each partition's latest ranges of consecutive markers, in ascending order."""

    ranges: dict[Log, list[range]] = field(default_factory=dict)

    def start_before(self, log: Log, end: int) -> int:
        """Return the lowest offset from which only markers lead up to ``end``."""
        known = self.ranges.get(log, [])
        return next((one.start for one in known if end - 1 in one), end)

    def add(self, log: Log, markers: range) -> None:
        """Note a partition's newest markers, in place of the ranges that they reach."""
        older = [one for one in self.ranges.get(log, []) if one.stop < markers.start]
        self.ranges[log] = [*older, markers][-_KEPT:]

    def document(self) -> bytes:
        topics: dict[str, dict[str, dict[int, list[tuple[int, int]]]]] = {}
        for log, ranges in self.ranges.items():
            partitions = topics.setdefault(log.topic, {}).setdefault(log.topic_id, {})
            partitions[log.partition] = [(one.start, one.stop) for one in ranges]
        members = {"version": _VERSION, "topics": topics}
        return json.dumps(members, separators=(",", ":")).encode()


def parse(document: bytes) -> MarkerRanges:
    """Parse a stored document. One that cannot be used counts as empty."""
    try:
        found = json.loads(document)
        ranges = {
            Log(topic, topic_id, int(number)): [range(*pair) for pair in pairs]
            for topic, ids in found["topics"].items()
            for topic_id, partitions in ids.items()
            for number, pairs in partitions.items()
        }
        return MarkerRanges(ranges if found["version"] == _VERSION else {})
    except ValueError, KeyError, TypeError, AttributeError:
        return MarkerRanges()


def markers_key(relay: str) -> bytes:
    """Return the record's key. Unlike that of a position, it ends in no term."""
    return relay.encode() + b"\0markers"


async def read_markers(client: KafkaClient, relay: str) -> MarkerRanges:
    """Return the ranges that a relay has stored."""
    topic, key = client.settings.state_topic, markers_key(relay)
    if not await client.partitions(topic):
        return MarkerRanges()
    contents = await read_latest(client, topic, lambda other: other == key)
    return parse(contents.values.get(key, b""))
