"""A process knows which terms were its own, and whether its last stop is recorded."""

from cdc.relay.context import Terms


def test_process_that_has_never_led_was_not_replaced():
    assert not Terms().catch_up(7)


def test_reconnecting_leader_finds_its_own_term():
    terms = Terms()
    terms.begin(3)
    terms.close()

    assert not terms.catch_up(3)


def test_term_of_another_process_is_reported_once():
    terms = Terms()
    terms.begin(3)

    assert [terms.catch_up(stored) for stored in (4, 4, 5)] == [True, False, True]


def test_terms_start_over_with_a_position_that_was_recreated():
    terms = Terms()
    terms.begin(9)

    assert [terms.catch_up(stored) for stored in (1, 2)] == [False, True]


def test_own_term_stays_open_until_its_stop_is_recorded():
    terms = Terms()
    terms.begin(3)
    terms.catch_up(4)
    assert terms.open == 3

    terms.close()

    assert terms.open is None
