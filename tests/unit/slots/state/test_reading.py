"""WAL distances are never negative, and are unknown if either position is."""

from slots.state import WalStatus
from tests.unit.slots.readings import BEGIN, behind, reading, slot
from walferry_base.lsn import Lsn
from walferry_base.units import MB


def test_retained_wal_is_lag_plus_the_distance_from_restart_to_confirmed_lsn() -> None:
    one = behind(30 * MB, 12 * MB)
    look = reading(one)

    assert look.lag_bytes(one) == 30 * MB
    assert look.gap_bytes(one) == 12 * MB
    assert look.retained_bytes(one) == 42 * MB


def test_physical_slot_has_lag_but_no_transaction_gap() -> None:
    one = slot(slot_type="physical", restart_lsn=Lsn(BEGIN - 5), plugin=None)

    assert reading(one).gap_bytes(one) is None
    assert reading(one).lag_bytes(one) == 5


def test_lag_and_retained_wal_of_a_lost_slot_are_unknown() -> None:
    one = behind(30 * MB, wal_status=WalStatus.LOST)
    look = reading(one)

    assert look.retained_bytes(one) is None
    assert look.lag_bytes(one) is None
    assert look.gap_bytes(one) is None
    assert look.ahead_bytes(one) == 0


def test_slot_ahead_of_the_wal_retains_nothing() -> None:
    one = behind(-30 * MB)
    look = reading(one)

    assert look.retained_bytes(one) == 0
    assert look.lag_bytes(one) == 0
    assert look.ahead_bytes(one) == 30 * MB
    assert reading(one, is_in_recovery=True).ahead_bytes(one) == 0


def test_lag_and_retained_wal_are_unknown_before_a_standby_replays() -> None:
    one = behind(30 * MB)
    look = reading(one, wal=None)

    assert look.retained_bytes(one) is None
    assert look.lag_bytes(one) is None
    assert look.ahead_bytes(one) == 0


def test_slot_is_found_by_name() -> None:
    one = slot("b")

    assert reading(slot("a"), one).slot("b") is one
    assert reading(slot("a")).slot("b") is None
    assert reading().server.major == 18
