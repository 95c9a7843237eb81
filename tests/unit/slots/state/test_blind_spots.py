"""An "ok" comes with what could not be checked."""

import pytest

from slots.state import Limits
from slots.state.blind_spots import blind_spots
from tests.unit.slots.readings import reading, slot


@pytest.mark.parametrize(
    ("server", "named"),
    [
        ({"is_in_recovery": True}, "standby"),
        ({"sees_sessions": False}, "GRANT pg_monitor TO ops"),
        ({"free_disk_bytes": None}, "SLOTS_DISK"),
    ],
)
def test_each_gap_is_named(server, named):
    now = reading(slot(), **({"free_disk_bytes": 1} | server))

    (found,) = blind_spots(now, Limits())

    assert named in found


def test_primary_without_slots_hides_nothing():
    assert not list(blind_spots(reading(sees_sessions=False), Limits()))
