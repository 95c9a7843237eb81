"""Properties derived from a row of pg_replication_slots."""

from typing import Any

import pytest

from slots.state import WalStatus
from tests.unit.slots.readings import slot
from walferry_base.lsn import Lsn


@pytest.mark.parametrize(
    "changes",
    [
        {"wal_status": WalStatus.LOST},
        {"invalidation_reason": "idle_timeout"},
        {"conflicting": True},
    ],
)
def test_each_of_three_columns_marks_a_slot_as_lost(changes: dict[str, Any]) -> None:
    assert slot(**changes).is_lost
    assert not slot(conflicting=False).is_lost


def test_slot_without_confirmed_position_is_being_created() -> None:
    assert slot(confirmed_flush_lsn=None).is_being_created
    assert not slot().is_being_created
    assert not slot(slot_type="physical", confirmed_flush_lsn=None).is_being_created
    assert not slot(
        confirmed_flush_lsn=None, wal_status=WalStatus.LOST
    ).is_being_created


def test_physical_slot_position_is_its_restart_lsn() -> None:
    one = slot(restart_lsn=Lsn(1), confirmed_flush_lsn=Lsn(2))

    assert one.position == 2
    assert slot(slot_type="physical", restart_lsn=Lsn(1)).position == 1
