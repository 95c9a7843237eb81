"""A transaction is charged only with WAL that it can retain."""

from dataclasses import replace

import pytest

from slots.state import Blocker, Limits, Trend, Written, diagnose
from slots.state.holders import holders
from slots.state.slot import Checkpoint
from tests.unit.slots.readings import BEGIN, at, behind, reading
from walferry_base.lsn import Lsn
from walferry_base.units import MB

SLOT = behind(0, 100 * MB)
OPEN = Blocker(xid=7, age_transactions=9, pid=3, open_s=3600.0)


def bounds_mb(blocker=OPEN, **evidence):
    seen = replace(reading(SLOT, blockers=(blocker,)), **evidence)
    return [(least / MB, most / MB) for _, least, most in holders(seen, SLOT, Trend())]


@pytest.mark.parametrize(
    ("next_xid", "bounds"), [(8, (30, 100)), (7, (0, 30)), (2**32 - 5, (0, 30))]
)
def test_checkpoint_dates_a_transaction_by_its_id(next_xid, bounds):
    checkpoint = Checkpoint(Lsn(BEGIN - 30 * MB), next_xid)

    assert bounds_mb(replace(OPEN, open_s=None), checkpoint=checkpoint) == [bounds]


@pytest.mark.parametrize(
    ("completed_s", "bounds"), [(-3599, (30, 100)), (-3600, (0, 100)), (-3601, (0, 30))]
)
def test_segment_dates_a_transaction_to_the_second(completed_s, bounds):
    written = (Written(at(completed_s), Lsn(BEGIN - 30 * MB)),)

    assert bounds_mb(written=written) == [bounds]


def test_only_a_prepared_transaction_may_be_older_than_its_time():
    written = (Written(at(-4000), Lsn(BEGIN)),)

    assert bounds_mb(written=written) == []
    assert bounds_mb(replace(OPEN, gid="late"), written=written) == [(0, 100)]


@pytest.mark.parametrize(("still_s", "alarms"), [(10, ["transaction_age"]), (4000, [])])
def test_transaction_that_began_after_the_slot_stopped_raises_no_alarm(still_s, alarms):
    found = diagnose(
        reading(SLOT, blockers=(OPEN,)), SLOT, Trend(still_s=still_s), Limits()
    )

    assert [finding.kind for finding in found.findings] == alarms
