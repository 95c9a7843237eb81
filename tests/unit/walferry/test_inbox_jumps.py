"""No jump over offsets is forgotten before it has been checked."""

from walferry.inbox.brokers.kafka.jumps import UNKNOWN, Jump, Jumps

ORDERS = "orders", 0


def after(*offsets):
    jumps = Jumps()
    jumps.note_record(ORDERS, 0)
    jumps.clear(ORDERS, Jump(UNKNOWN, 0))
    for offset in offsets:
        jumps.note_record(ORDERS, offset)
    return jumps


def test_consecutive_and_repeated_records_are_no_jump():
    assert after(1, 2, 1, 2, 3).unchecked == {}


def test_postponed_jumps_are_merged_and_become_due():
    jumps = after(3, 4, 9)
    jumps.postpone([ORDERS], 100)

    assert jumps.unchecked == {ORDERS: (1, 9)}
    assert (jumps.due(100.5), jumps.due(101)) == ([], [ORDERS])


def test_position_that_moves_without_a_record_is_one_jump():
    jumps = after(1)

    jumps.note_position(ORDERS, 7)
    assert jumps.unchecked == {ORDERS: (2, 7)}
    jumps.clear(ORDERS, Jump(2, 7))
    jumps.note_record(ORDERS, 7)
    assert jumps.unchecked == {}


def test_jump_during_a_check_is_kept():
    jumps = after(3, 50)

    jumps.clear(ORDERS, Jump(1, 3))

    assert jumps.unchecked == {ORDERS: (3, 50)}


def test_partition_that_returns_starts_afresh():
    jumps = after(3)

    jumps.forget(ORDERS)
    jumps.note_record(ORDERS, 4)

    assert jumps.unchecked == {ORDERS: (UNKNOWN, 4)}
