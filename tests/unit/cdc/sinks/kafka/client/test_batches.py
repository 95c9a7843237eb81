import itertools
import tracemalloc
from typing import Any
lazy from collections.abc import Iterator

import pytest
from aiokafka.record.memory_records import MemoryRecords
from hypothesis import given
from hypothesis import strategies as st

from cdc.errors import RecordRefused
from cdc.outbox import Event
from cdc.outbox.event import ColumnTime
from cdc.sinks.kafka.client.packer import Packer, spread
from cdc.sinks.kafka.client.topics import Topic
from cdc.sinks.kafka.partitioner import partition_of
lazy from cdc.sinks.kafka.client.batches import RecordBatch

LIMIT = 500
NOW_MS = 1_800_000_000_000
DAY_MS = 86_400_000


def taken(packed: RecordBatch) -> list[tuple[bytes | None, int]]:
    """Decode the values and timestamps of a batch as it would be sent."""
    if not packed.size_bytes:
        packed.close(producer_id=1, epoch=0, sequence=0)
    batch = MemoryRecords(bytes(packed.data)).next_batch()
    assert batch is not None
    records = [(record.value, record.timestamp) for record in batch]
    assert packed.count == len(records)
    assert batch.next_offset == len(records)
    return records


def event(
    key: bytes | None, value: bytes | None, *, topic: str = "t", ms: int = NOW_MS
) -> Event:
    return Event(f"id-{value!r}", topic, key, value, [], ms, key, 100)


def packing(
    events: list[Event],
    *,
    age_limit_ms: int = DAY_MS,
    limit_bytes: int = 0,
    **changes: Any,
) -> Iterator[RecordBatch]:
    unkeyed = itertools.cycle(range(3))
    topic = Topic("t", 3, limit_bytes, age_limit_ms=age_limit_ms, unkeyed=unkeyed)
    limits = {"limit_bytes": LIMIT, "max_record_bytes": 1000} | changes
    return Packer(topic=topic, batches={}, **limits).pack(events, NOW_MS)


def values(batches: list[RecordBatch]) -> list[bytes | None]:
    return [value for batch in batches for value, _ in taken(batch)]


def collect(batches: Iterator[RecordBatch], into: list[RecordBatch]) -> None:
    for batch in batches:
        into.append(batch)  # noqa: PERF402 - kept when the iterator raises


@given(
    st.lists(
        st.tuples(
            st.sampled_from([b"a", b"b", b"c", b"", None]), st.binary(max_size=600)
        )
    )
)
def test_every_event_is_packed_once_in_key_order(
    pairs: list[tuple[bytes | None, bytes]],
) -> None:
    events = [event(key, value) for key, value in pairs]

    batches = list(packing(events))

    assert sorted(map(str, values(batches))) == sorted(str(v) for _, v in pairs)
    for key in (b"a", b"b", b"c", b""):
        partition = partition_of(key, 3)
        mine = [value for k, value in pairs if k == key]
        there = [f for f in batches if f.partition == partition]
        rest = iter(values(there))
        assert all(value in rest for value in mine)
    for batch in batches:
        assert batch.size_bytes <= LIMIT or batch.count == 1


def test_large_record_is_rejected_after_everything_before_it() -> None:
    events = [
        event(b"a", b"1"),
        event(b"b", b"2"),
        event(b"a", b"x" * 2000),
        event(b"a", b"3"),
    ]
    packed: list[RecordBatch] = []

    with pytest.raises(RecordRefused, match="is 1000") as refusal:
        collect(packing(events), packed)

    assert set(values(packed)) == {b"1", b"2"}
    assert events[2].event_id in str(refusal.value)


def test_unkeyed_events_stay_together_until_a_batch_is_full() -> None:
    events = [event(None, b"%03d" % number + b"x" * 97) for number in range(13)]

    batches = list(packing(events))

    assert [batch.partition for batch in batches] == [0, 1, 2, 0]
    assert values(batches) == [one.value for one in events]


def test_only_timestamps_beyond_the_limit_are_replaced() -> None:
    times = [NOW_MS - 5000, NOW_MS - 500, NOW_MS + 500, NOW_MS + 5000]
    events = [event(b"a", b"%d" % ms, ms=ms) for ms in times]

    (batch,) = packing(events, clock_limit_ms=1000)

    assert [ms for _, ms in taken(batch)] == [
        NOW_MS,
        NOW_MS - 500,
        NOW_MS + 500,
        NOW_MS,
    ]


def test_zero_clock_limit_replaces_every_timestamp() -> None:
    events = [event(b"a", b"1"), event(b"a", b"2", ms=NOW_MS - 1)]

    (batch,) = packing(events, clock_limit_ms=0)

    assert [ms for _, ms in taken(batch)] == [NOW_MS, NOW_MS]


def test_event_too_old_for_the_topic_gets_the_publish_time() -> None:
    times = [0, NOW_MS - 1000, NOW_MS - 999, NOW_MS + DAY_MS]
    events = [event(b"a", b"%d" % ms, ms=ms) for ms in times]

    (batch,) = packing(events, age_limit_ms=1000)

    assert [ms for _, ms in taken(batch)] == [
        NOW_MS,
        NOW_MS,
        NOW_MS - 999,
        NOW_MS + DAY_MS,
    ]


def test_topics_are_grouped_and_each_keeps_its_order() -> None:
    pairs = [("b", b"1"), ("a", b"2"), ("b", b"3"), ("a", b"4")]

    groups = spread([event(b"k", value, topic=topic) for topic, value in pairs])

    assert {topic: [e.value for e in group] for topic, group in groups.items()} == {
        "b": [b"1", b"3"],
        "a": [b"2", b"4"],
    }


def test_topics_are_grouped_by_equality_not_identity() -> None:
    names = ["topic", b"topic".decode()]

    groups = spread([event(b"k", b"1", topic=name) for name in names])

    assert [len(group) for group in groups.values()] == [2]


def test_timestamp_from_a_column_is_kept_whatever_its_age():
    (batch,) = packing([event(b"a", b"1", ms=ColumnTime(ms)) for ms in (5, 0)])

    assert [ms for _, ms in taken(batch)] == [5, 0]


def test_missing_partition_is_rejected_after_everything_before_it():
    events = [event(b"a", b"%d" % n)._replace(partition_key=n) for n in (2, 0, 2, 3, 1)]
    packed = []

    with pytest.raises(
        RecordRefused, match="partition 3, but topic t has partitions 0 to 2"
    ):
        collect(packing(events), packed)

    assert [(one.partition, one.count) for one in packed] == [(2, 2), (0, 1)]


def test_headers_count_towards_the_size_limit():
    headers = [("id", b"1"), ("large", b"x" * 2000), ("cdc.last", b"1")]
    configured = event(b"a", b"1")._replace(headers=headers)

    with pytest.raises(RecordRefused, match="too large"):
        list(packing([configured]))


@pytest.mark.parametrize(("limit", "is_named"), [(1234, True), (5678, False)])
def test_rejection_names_the_topics_limit_if_that_is_exceeded_too(limit, is_named):
    large = event(b"a", b"")._replace(value=bytes(2000))

    with pytest.raises(RecordRefused) as raised:
        list(packing([large], limit_bytes=limit))

    assert (str(limit) in str(raised.value)) == is_named


def test_oversized_event_is_rejected_without_being_copied():
    events = [event(b"a", b"1"), event(b"a", b"")._replace(value=bytes(20_000_000))]
    tracemalloc.start()
    try:
        with pytest.raises(RecordRefused, match="20000075 bytes"):
            list(packing(events))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak < 5_000_000
