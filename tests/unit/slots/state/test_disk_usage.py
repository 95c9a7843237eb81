"""Disk space that a slot does not account for is attributed to its cause."""

import pytest

from slots.state.disk_usage import DiskUsage, disk_causes
from tests.unit.slots.readings import behind, reading, slot
from walferry_base.units import GB, MB


def sizes(*slots, **facts):
    usage = DiskUsage(segment_bytes=16 * MB, **facts)
    found = disk_causes(reading(*slots), slots[0] if slots else None, usage)
    return {cause.who: cause.held_bytes for cause in found}


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        ({"wal_bytes": 48 * MB, "unarchived_segments": 1, "wal_keep_bytes": MB}, {}),
        ({"failed_wal": "01", "unarchived_segments": 0}, {}),
        ({"failed_wal": "01"}, {"archiver": None}),
        ({"unarchived_segments": 64, "wal_bytes": GB}, {"archiver": GB}),
        ({"wal_keep_bytes": 5 * GB, "wal_bytes": GB}, {"wal_keep_size": GB}),
        ({"wal_keep_bytes": 5 * GB}, {"wal_keep_size": None}),
        ({"wal_bytes": GB}, {"max_wal_size": None}),
        ({"spill_bytes": MB, "total_spill_bytes": GB}, {"spill_files": MB}),
        ({"total_spill_bytes": GB}, {"spill_files": None}),
    ],
)
def test_usage_beside_a_healthy_slot_is_explained(facts, expected):
    assert sizes(slot(), **facts) == expected


def test_slot_that_fills_pg_wal_is_the_only_cause():
    assert sizes(behind(GB), wal_bytes=GB, wal_keep_bytes=500 * MB) == {}
    assert sizes(slot("b"), behind(GB), wal_bytes=GB) == {"other_slot": GB}


def test_server_without_slots_reports_only_what_is_unusual():
    assert sizes(wal_bytes=GB) == {}
    assert sizes(failed_wal="01") == {"archiver": None}
