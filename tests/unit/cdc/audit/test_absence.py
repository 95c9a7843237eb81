"""Retention and compaction excuse only what they can have removed."""

import pytest

from cdc.audit.absence import Absent, LastOfKey, Retention, Timeline
from cdc.sinks.reader import Cleanup, PartitionStart

EVENT = Absent(xid=700, time_ms=100_000, partition_key=1)
EMPTIED = PartitionStart(is_truncated=True, first_ms=None)
OLDER = PartitionStart(is_truncated=True, first_ms=50_000)
NEWER = PartitionStart(is_truncated=True, first_ms=150_000)
UNUSED = PartitionStart(is_truncated=False, first_ms=None)


def cleanup(*starts, **limits):
    return Cleanup(starts, lambda key, _count: key, **limits)


@pytest.mark.parametrize(
    ("retention", "event", "expected"),
    [
        (Retention(cleanup(EMPTIED, OLDER)), EVENT, False),
        (Retention(cleanup(OLDER, NEWER)), EVENT, True),
        (Retention(cleanup(EMPTIED, UNUSED)), EVENT, True),
        (Retention(cleanup(UNUSED)), EVENT, False),
        (Retention(cleanup(EMPTIED, expiry_limit_ms=50_000)), EVENT, False),
        (Retention(cleanup(OLDER), skew_ms=50_000), EVENT, True),
        (Retention(cleanup(EMPTIED, OLDER)), EVENT._replace(partition_key=None), True),
        (
            Retention(cleanup(OLDER, expiry_limit_ms=70_000), has_column_times=True),
            EVENT._replace(column_ms=60_000),
            True,
        ),
    ],
)
def test_event_may_have_expired_only_if_offsets_and_retention_allow_it(
    retention, event, expected
):
    assert retention.may_have_expired(event) is expected


@pytest.mark.parametrize(
    ("lasts", "tombstone_limit_ms", "expected"),
    [
        ([LastOfKey(701, 100_001)], 0, True),
        ([LastOfKey(699, 100_001)], 0, True),
        ([LastOfKey(699, 99_999)], 200_000, False),
        ([LastOfKey(None, 100_001)], 0, True),
        ([LastOfKey(None, 50_000)], 0, False),
        ([], 0, False),
        ([], 200_000, True),
    ],
)
def test_compaction_explains_a_missing_event_only_if_its_key_has_a_later_record(
    lasts, tombstone_limit_ms, expected
):
    compacted = cleanup(may_compact=True, tombstone_limit_ms=tombstone_limit_ms)

    assert Retention(compacted).may_be_compacted(EVENT, lasts) is expected
    assert not Retention(cleanup()).may_be_compacted(EVENT, lasts)


def test_any_record_may_have_replaced_an_event_whose_transaction_is_unknown():
    retention = Retention(cleanup(may_compact=True, tombstone_limit_ms=0))
    event = EVENT._replace(xid=None)

    assert retention.may_be_compacted(event, [LastOfKey(699, 99_999)])
    assert not retention.may_be_compacted(event, [])


def test_transaction_times_are_estimated_across_xid_wraparound():
    timeline = Timeline([(2**32 - 5, 1000), (10, 2000)], newest=2**32 + 100)

    times = [timeline.earliest_ms(xid) for xid in (2**32 - 6, 9, 10)]
    assert times == [0, 1000, 2000]
