"""The stored ranges claim only offsets that were seen to be markers."""

import pytest

from cdc.sinks.kafka.stores.marker_ranges import Log, MarkerRanges, parse

LOG = Log("orders", "id", 1)


def test_stored_format_is_read_and_written():
    stored = b'{"version":1,"topics":{"orders":{"id":{"1":[[0,1],[6,9]]}}}}'
    markers = parse(stored)

    starts = [markers.start_before(LOG, end) for end in (1, 6, 7, 9, 10)]
    assert starts == [0, 6, 6, 6, 10]
    assert markers.start_before(LOG._replace(topic_id="other"), 9) == 9
    assert markers.document() == stored


def test_newer_range_replaces_those_it_reaches_and_few_are_kept():
    markers = MarkerRanges()
    for start in range(0, 50, 10):
        markers.add(LOG, range(start, start + 1))
    markers.add(LOG, range(40, 45))
    assert markers.ranges[LOG] == [range(20, 21), range(30, 31), range(40, 45)]

    markers.add(LOG, range(25, 26))  # the partition was truncated
    assert markers.ranges[LOG] == [range(20, 21), range(25, 26)]


@pytest.mark.parametrize(
    "stored",
    [b"", b"[]", b'{"version":2,"topics":{"orders":{"id":{"1":[[0,1]]}}}}', b"\xff"],
)
def test_unusable_document_proves_nothing(stored):
    assert parse(stored) == MarkerRanges()
