"""A source is paused while nearly all of its events fail, or too many wait."""

import pytest

from walferry.inbox.loop.backpressure import MAX_WAITING, PATIENCE_S, Backpressure
from walferry.inbox.stored.queries import time_to_park_s


def after(results, source_of=str):
    pressure = Backpressure(14, source_of)
    for result in results:
        pressure.note("orders", result, now=100)
        pressure.note("customers", "applied", now=100)
    return pressure


@pytest.mark.parametrize(
    ("results", "is_paused"),
    [
        (["retrying"] * 49, False),
        (["retrying"] * 50, True),
        (["retrying", "duplicate", "skipped"] * 50, True),
        (["applied", *["retrying"] * 19] * 10, True),
        (["applied", *["retrying"] * 8] * 1000, False),
        (["retrying"] * 1000 + ["applied"], False),
        (["retrying"] + ["waiting"] * 1000, False),  # until they are counted
    ],
)
def test_which_results_pause_a_topic(results, is_paused):
    assert after(results).paused(100) == ({"orders"} if is_paused else set())


def test_broken_topic_does_not_pause_the_queue_that_it_shares():
    assert after(["retrying"] * 1000, lambda _: "queue").paused(100) == set()


def test_paused_topic_gets_one_record_after_each_pause():
    pressure = after(["retrying"] * 50)

    assert (pressure.paused(114), set(pressure.reasons())) == (set(), {"orders"})
    pressure.note("orders", "waiting", now=114)
    assert pressure.paused(114) == set()
    pressure.note("orders", "retrying", now=114)
    assert pressure.paused(127) == {"orders"}


def backed_up(waiting):
    pressure = after(["waiting"] * (MAX_WAITING - 1))
    assert not pressure.needs_count()
    pressure.note("orders", "waiting", now=100)
    assert pressure.needs_count()
    pressure.note_waiting({"orders": waiting}, now=100)
    return pressure


def test_events_behind_parked_keys_pause_nothing():
    pressure = backed_up(waiting=10)

    assert (pressure.paused(100), pressure.needs_count()) == (set(), False)


def test_pause_lasts_until_no_event_waits():
    pressure = backed_up(waiting=MAX_WAITING)

    pressure.note_waiting({"orders": 1}, now=110)
    assert pressure.paused(110) == set(pressure.reasons()) == {"orders"}
    pressure.note_waiting({"customers": 9}, now=111)
    assert pressure.paused(111) == set()


def test_long_backlog_shrinks_with_each_pause_and_lets_other_keys_through():
    pressure, applied = backed_up(waiting=100_000), 0

    while pressure.paused(100 + applied):
        applied += 1
        pressure.note_retried("orders", now=100 + applied)
        pressure.note_waiting({"orders": 100_000 - applied}, now=100 + applied)

    assert applied == 2 * MAX_WAITING


def test_pause_ends_if_nothing_is_applied():
    """The events that wait may be another instance's."""
    pressure = backed_up(waiting=MAX_WAITING)

    pressure.note_waiting({"orders": MAX_WAITING}, now=101 + PATIENCE_S)

    assert pressure.paused(101 + PATIENCE_S) == set()


def test_pause_is_the_time_that_a_record_takes_to_be_parked():
    assert [time_to_park_s(n, None) for n in (1, 2, 5, 7)] == [0, 2, 14, 34]
    assert time_to_park_s(7, 0.5) == 3


@pytest.mark.parametrize(("failures", "paused"), [(4999, set()), (5000, {"queue"})])
def test_queue_gets_past_a_failing_import_but_not_through_an_outage(failures, paused):
    pressure = Backpressure(14, lambda _: "queue", mixes_topics=True)
    for _ in range(failures):
        pressure.note("products", "retrying", now=100)

    assert pressure.paused(100) == paused


def test_pause_ends_once_the_failed_events_are_gone():
    pressure = after(["retrying"] * 50)

    pressure.note_none_stored(since=99)  # they failed during that scan
    assert pressure.paused(101) == {"orders"}
    pressure.note_none_stored(since=101)
    assert (pressure.paused(101), pressure.reasons()) == (set(), {})
