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


def test_event_without_an_xid_may_be_compacted_by_any_record_of_its_key():
    retention = Retention(cleanup(may_compact=True, tombstone_limit_ms=0))
    event = EVENT._replace(xid=None)

    assert retention.may_be_compacted(event, [LastOfKey(699, 99_999)])
    assert not retention.may_be_compacted(event, [])


@pytest.mark.parametrize(
    ("kept", "own_xid", "lasts", "expected"),
    [
        (cleanup(OLDER), None, None, ("expired", True)),
        (cleanup(OLDER), 700, None, ("expired", True)),
        (cleanup(OLDER), 400, None, ("expired", True)),
        (cleanup(OLDER), 600, None, ("missing", False)),
        (cleanup(NEWER), None, None, ("expired", False)),
        (cleanup(UNUSED), None, [], ("missing", False)),
        (cleanup(may_compact=True), None, [LastOfKey(699, 1)], ("compacted", True)),
        (cleanup(may_compact=True), None, [LastOfKey(701, 1)], ("compacted", False)),
        (cleanup(may_compact=True), 600, [LastOfKey(599, 1)], ("missing", False)),
    ],
)
def test_verdict_of_an_updated_row_is_in_doubt_if_it_depends_on_the_rows_age(
    kept, own_xid, lasts, expected
):
    event = EVENT._replace(xid=own_xid)
    timeline = Timeline([(500, 80_000)], newest=1000)

    found = Retention(kept).explain_rewritten(event, lasts, 700, timeline.earliest_ms)

    assert found == expected


def test_transaction_times_are_estimated_across_xid_wraparound():
    timeline = Timeline([(2**32 - 5, 1000), (10, 2000)], newest=2**32 + 100)

    times = [timeline.earliest_ms(xid) for xid in (2**32 - 6, 9, 10)]
    assert times == [0, 1000, 2000]
