"""The schedule of standby status updates."""

import pytest

from cdc.wal.frames import (
    CONFIRM_PAUSE_S,
    REPLY_PAUSE_S,
    SHUTDOWN_REQUEST_GAP_S,
    StatusSchedule,
)


def wait_s(schedule, *, now):
    return max(0.0, schedule.due_at - now)


def test_idle_stream_sends_one_update_per_interval() -> None:
    schedule = StatusSchedule(10.0, now=100.0)

    assert wait_s(schedule, now=100.0) == 10.0
    assert wait_s(schedule, now=104.0) == 6.0
    assert wait_s(schedule, now=111.0) == 0.0

    schedule.sent(now=111.0)
    assert wait_s(schedule, now=111.0) == 10.0


def test_first_reply_request_is_answered_at_once() -> None:
    schedule = StatusSchedule(10.0, now=100.0)

    schedule.asked(now=100.01)

    assert wait_s(schedule, now=100.01) == 0.0


def test_repeated_reply_requests_are_throttled() -> None:
    schedule = StatusSchedule(10.0, now=100.0)
    schedule.asked(now=101.0)
    schedule.sent(now=101.0)

    schedule.asked(now=101.001)

    assert 0.0 < wait_s(schedule, now=101.001) <= REPLY_PAUSE_S
    assert wait_s(schedule, now=101.0 + REPLY_PAUSE_S) == 0.0


def test_new_position_is_sent_before_the_interval() -> None:
    schedule = StatusSchedule(10.0, now=100.0)

    schedule.moved()

    assert wait_s(schedule, now=100.0) == pytest.approx(CONFIRM_PAUSE_S)
    schedule.sent(now=101.0)
    assert wait_s(schedule, now=101.0) == 10.0


def test_short_interval_is_never_exceeded() -> None:
    schedule = StatusSchedule(0.05, now=0.0)
    schedule.moved()
    schedule.asked(now=0.0)
    schedule.sent(now=0.0)
    schedule.moved()

    assert wait_s(schedule, now=0.0) == 0.05


def test_duration_of_nonstop_reply_requests_resets_after_a_pause() -> None:
    schedule = StatusSchedule(10.0, now=0.0)
    assert schedule.reply_requested_for_s(now=0.0) == 0.0

    schedule.asked(now=10.0)
    for step in range(1, 20):
        schedule.asked(now=10.0 + step * 0.1)

    assert schedule.reply_requested_for_s(now=11.9) > 1.8
    assert (
        schedule.reply_requested_for_s(now=11.9 + SHUTDOWN_REQUEST_GAP_S + 0.01) == 0.0
    )
    schedule.asked(now=30.0)
    assert schedule.reply_requested_for_s(now=30.0) == 0.0
