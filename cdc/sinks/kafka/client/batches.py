"""Events become record batches; the outcomes of batches become one delivery."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import defaultdict
from typing import TYPE_CHECKING, Any, Final

import structlog
from aiokafka.record.memory_records import MemoryRecords
from aiokafka.structs import TopicPartition

from cdc.errors import RecordRefused, RecordTooLarge
from cdc.outbox.event import reference_of, without_detected_headers
from cdc.sinks.kafka.encoding import Clock, Records, fill, partition_of, size_alone

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Generator, Iterator, Sequence

    from cdc.outbox import Event
    from cdc.sinks.kafka.client.topics import Topic

ANY_TIME: Final = 1 << 62
"""A clock limit that accepts every timestamp."""

_log = structlog.get_logger("cdc.sinks.kafka")


class PartitionMissing(RecordRefused):
    """An event names a partition that its topic does not have."""


class RecordBatch(Records):
    """Records for one partition: being filled, then on their way.

    Args:
        topic: theirs.
        partition: of it.
        limit_bytes: a record that would make the batch larger is not taken, unless it
            is the first.
        compression: the encoder's number for it, 0 for none.

    Attributes:
        place: topic and partition.
        first_id: id of the first event, for messages.
        first_ms: timestamp of the first event.
        size_bytes: before compression; known when the batch is closed.
        max_message_bytes: what the topic takes at most, 0 when nobody knows.
        data: as it is sent; known when the batch is closed.
        tries: how often the broker has sent it back.
        outcome: resolves when the broker has answered, and fails as soon as the sink
            breaks.
        deadline: of the loop's clock; after it the outcome counts as unknown.

    """

    data: bytearray
    outcome: asyncio.Future[None]
    deadline: float

    def __init__(
        self, topic: str, partition: int, *, limit_bytes: int, compression: int = 0
    ) -> None:
        super().__init__(limit_bytes, compression)
        self.topic = topic
        self.partition = partition
        self.place = tuple.__new__(TopicPartition, (topic, partition))
        self.is_compressed = bool(compression)
        self.first_id = ""
        self.first_ms = 0
        self.size_bytes = 0
        self.max_message_bytes = 0
        self.tries = 0

    @property
    def where(self) -> str:
        """Name the partition, for messages."""
        return f"topic {self.topic}, partition {self.partition}"

    def begin(self, event: Event, time_ms: int) -> None:
        """Take the first event, whatever its size."""
        self.encode(0, time_ms, event.key, event.value, event.headers)
        self.count = 1
        self.first_id = event.event_id
        self.first_ms = self.last_ms = time_ms

    def close(self, producer_id: int, epoch: int, sequence: int) -> None:
        """Take nothing more.

        Args:
            producer_id: of who sends it.
            epoch: of that producer.
            sequence: the first record's number among all that it sends to the
                partition. The broker recognises a batch that is sent again by these.

        """
        self.size_bytes = self.size()
        self.data = self.build(producer_id, epoch, sequence)

    def event_id(self, index: int) -> str | None:
        """Return the id that a record carries, None where there is none.

        Read out of the batch as it was sent: to remember the ids would cost something
        for each event, and they are asked for only when one is refused.
        """
        event_id = dict(self._headers(index)).get("id")
        return None if event_id is None else event_id.decode(errors="replace")

    def position(self, index: int | None) -> str:
        """Return a record's :func:`reference_of`, empty where that is unknown.

        Without an index that of the only record, if there is no other.
        """
        if index is None and self.count > 1:
            return ""
        headers = self._headers(index or 0)
        return reference_of(headers) if headers else ""

    def positions(self, indexes: Collection[int]) -> list[str]:
        """Return the reference of each of these records."""
        records = enumerate(MemoryRecords(bytes(self.data)).next_batch() or ())
        return [
            reference_of(record.headers)
            for index, record in records
            if index in indexes
        ]

    def _headers(self, index: int) -> list[tuple[str, bytes | None]]:
        records = MemoryRecords(bytes(self.data)).next_batch() or ()
        for number, record in enumerate(records):
            if number == index:
                return list(record.headers)
        return []


class KafkaDelivery:
    """Resolves when every record batch it consists of is acknowledged.

    Without a time limit: a batch that is not answered in time is failed by the sink,
    whether it is awaited or not; and waiting for a topic is shown, and no failure.

    Attributes:
        held: events whose topic cannot be used; resolved when they are sent.
        sent: the outcomes of record batches; held events join them.

    """

    def __init__(self) -> None:
        self.held: list[asyncio.Future[None]] = []
        self.sent: list[asyncio.Future[None]] = []

    def __await__(self) -> Generator[Any, None, None]:
        return self._settled().__await__()

    async def answers(self) -> None:
        """Wait for the outcomes of what is sent, whatever they are."""
        if self.sent:
            await asyncio.wait(self.sent)

    async def _settled(self) -> None:
        for future in itertools.chain(self.held, self.sent):
            if not future.done():
                # Not awaited itself: whoever is cancelled here must not cancel it for
                # others.
                await asyncio.shield(future)
            future.result()


def pack(
    events: Sequence[Event],
    topic: Topic,
    new_batch: Callable[[int], RecordBatch],
    *,
    max_record_bytes: int,
    now_ms: int,
    clock_limit_ms: int = ANY_TIME,
) -> Iterator[RecordBatch]:
    """Fill record batches, each partition's in order; yield each when it is full.

    Args:
        events: for one topic.
        topic: theirs. An event that is too old for it has the time of publishing. Those
            without a key go to its partitions in turn, a batch at a time.
        new_batch: makes an empty batch for a partition.
        max_record_bytes: a record that alone makes a larger batch is refused.
        now_ms: the time of publishing.
        clock_limit_ms: an event whose time is further from now, either way, has the
            time of publishing, too.

    Raises RecordRefused at an event that is too large or names a missing partition,
    after yielding everything before it and nothing after it.

    """
    batches: dict[int, RecordBatch] = {}
    oldest_ms = now_ms - min(clock_limit_ms, topic.age_limit_ms)
    clock = Clock(now_ms, oldest_ms, now_ms - clock_limit_ms, now_ms + clock_limit_ms)
    partitions, unkeyed, rest = topic.partitions, next(topic.unkeyed), iter(events)
    while (event := fill(rest, batches, partitions, unkeyed, clock)) is not None:
        key = event.partition_key
        if key is None and unkeyed in batches:
            yield batches.pop(unkeyed)
            unkeyed = next(topic.unkeyed)
        partition = unkeyed if key is None else partition_of(key, partitions)
        if partition in batches:
            yield batches.pop(partition)
        batch = new_batch(partition)
        try:
            event = _accepted(event, batch, topic, max_record_bytes)
        except RecordRefused:
            yield from batches.values()
            raise
        batch.begin(event, clock.record_time(event.timestamp_ms))
        batches[partition] = batch
    yield from batches.values()


def _accepted(event: Event, batch: RecordBatch, topic: Topic, max_bytes: int) -> Event:
    """Return the event that starts a batch, or reject it before it is copied."""
    if batch.partition >= topic.partitions:
        raise PartitionMissing(
            f"event {event.event_id} names partition {batch.partition}, but topic"
            f" {topic.name} has partitions 0 to {topic.partitions - 1}",
            hint="add partitions to the topic, or unset CDC_OUTBOX__COLUMNS__PARTITION",
            event_position=reference_of(event.headers),
        )
    size, limit = size_alone(event), min(max_bytes, topic.limit_bytes or max_bytes)
    smaller = without_detected_headers(event) if size > limit else None
    if smaller is not None and size_alone(smaller) <= limit:
        reason = f"with them the record has {size} bytes, and the limit is {limit}"
        _log.warning(
            "headers_dropped", event_id=event.event_id, topic=topic.name, reason=reason
        )
        return smaller
    if size > max_bytes:
        batch.first_id, batch.size_bytes = event.event_id, size
        reason = f"CDC_KAFKA__MAX_REQUEST_BYTES is {max_bytes}"
        raise too_large(batch, reason, max_bytes, reference_of(event.headers))
    return event


def spread(events: Sequence[Event]) -> dict[str, list[Event]]:
    """Group events by topic, each group in order."""
    topics: defaultdict[str, list[Event]] = defaultdict(list)
    for event in events:
        topics[event.topic].append(event)
    return dict(topics)


def now_ms() -> int:
    """Return the time as Kafka counts it."""
    return time.time_ns() // 1_000_000


def too_large(
    batch: RecordBatch, limit: str, limit_bytes: int, position: str
) -> RecordTooLarge:
    """Return the refusal of a batch of one record."""
    return RecordTooLarge(
        f"event {batch.first_id} is too large for topic {batch.topic}:"
        f" {batch.size_bytes} bytes, {limit}",
        topic=batch.topic,
        limit_bytes=limit_bytes,
        size_bytes=batch.size_bytes,
        event_position=position,
    )
