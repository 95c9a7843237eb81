"""A WAL limit hides no smaller disk, and a suggested one fits the disk."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from slots.state import Level, Limits, Trend, describe_risk, diagnose, server_health
from slots.state.wal_limit import first_limit, higher_limit
from tests.unit.slots.readings import behind, reading, slot
from walferry_base.units import GB, MB, parse_bytes


def size_in(remedy):
    return parse_bytes(re.search(r"= '(\w+)'", remedy)[1])


@pytest.mark.parametrize(
    ("disk", "free"), [(100 * MB, None), (None, 5 * MB), (10 * GB, 5 * MB)]
)
def test_smallest_budget_decides(disk, free):
    one = behind(95 * MB)
    now = reading(one, free_disk_bytes=free)

    found = diagnose(now, one, Trend(), Limits(disk=disk))

    assert (found.level, found.budget.safe_bytes) == (Level.CRITICAL, 5 * MB)
    assert "-1" not in describe_risk(found)


@pytest.mark.parametrize(
    ("disk", "free", "size_gb"),
    [(None, None, 50), (20 * GB, None, 10), (20 * GB, 8 * GB, 4)],
)
def test_suggestion_is_sized_by_the_smallest_known_space(disk, free, size_gb):
    now = reading(slot(), max_slot_wal_keep_bytes=None, free_disk_bytes=free)

    (finding,) = server_health(now, Limits(disk=disk))

    assert size_in(finding.remedy) == size_gb * GB


@pytest.mark.parametrize("suggest", [first_limit, higher_limit])
@given(retained=st.integers(0, 500 * GB), left=st.integers(2 * MB, 500 * GB))
def test_suggestion_keeps_the_slot_and_fits_the_disk(suggest, retained, left):
    remedy = suggest(retained, retained + left, can_alter_system=True)

    assert retained < size_in(remedy) < retained + left


@pytest.mark.parametrize("suggest", [first_limit, higher_limit])
def test_full_disk_needs_another_step_first(suggest):
    remedy = suggest(GB, GB, can_alter_system=True)

    assert "first" in remedy.partition("ALTER SYSTEM")[0]
