"""Growth rates, forecasts and stuck times, derived from successive readings."""

from dataclasses import replace
from typing import Any

import pytest

from slots.state import (
    Budget,
    History,
    Limits,
    Slot,
    Trend,
    WalStatus,
    Written,
    budget,
    is_replaced,
    time_to_loss_s,
)
from slots.state.trend import DISK
from tests.unit.slots.readings import BEGIN, at, behind, idle, reading, slot
from walferry_base.lsn import Lsn
from walferry_base.units import GB, MB

RATE = 1 * MB


def writes(history: History, one: Slot, *moments: float, **changes: Any) -> Slot:
    """Observe a slot that does not advance while the server writes 1 MB a second."""
    for moment in moments:
        history.observe(
            reading(one, seconds=moment, wal=BEGIN + round(moment * RATE), **changes)
        )
    return one


def test_inactive_slot_grows_at_the_wal_rate() -> None:
    history = History(is_continuous=False)

    one = writes(history, idle(), 0, 1)

    assert history.trend(one).growth_bytes_s == RATE
    assert history.trend(one).is_settled


def test_active_slot_is_forecast_only_after_a_minute() -> None:
    history = History()

    one = writes(history, slot(), 0, 30)
    assert history.trend(one).growth_bytes_s == RATE
    assert not history.trend(one).is_settled

    writes(history, one, 61)
    assert history.trend(one).is_settled


def test_reconnecting_consumer_gives_no_forecast() -> None:
    history = History()
    writes(history, slot(), 0, 10, 20)

    gone = writes(history, idle(inactive_since=at(25)), 30)

    assert not history.trend(gone).is_settled


def test_healthy_slot_does_not_grow() -> None:
    history = History()
    one = slot()
    for moment in (0, 30, 60, 90):
        wal = BEGIN + moment * RATE
        one = slot(restart_lsn=Lsn(wal), confirmed_flush_lsn=Lsn(wal))
        history.observe(reading(one, seconds=moment, wal=wal))

    assert history.trend(one).growth_bytes_s == 0


def test_wal_released_in_steps_is_not_growth() -> None:
    """A busy server retains a few seconds of WAL even for a healthy slot."""
    history = History()
    for moment in range(0, 900, 10):
        # The history starts either during a burst, or in the idle time before it.
        wal = BEGIN + max(0, moment - 65) * RATE
        kept_from = max(BEGIN, BEGIN + (moment // 15 * 15 - 65) * RATE)
        one = slot(restart_lsn=Lsn(kept_from), confirmed_flush_lsn=Lsn(wal))
        history.observe(reading(one, seconds=moment, wal=wal))

        trend = history.trend(one)
        assert not trend.is_settled or (trend.growth_bytes_s or 0) < 0.02 * RATE


def test_wal_between_restart_and_confirmed_lsn_grows_at_the_wal_rate() -> None:
    history = History()
    for moment in range(0, 310, 10):
        wal = BEGIN + moment * RATE
        one = slot(restart_lsn=Lsn(BEGIN), confirmed_flush_lsn=Lsn(wal))
        history.observe(reading(one, seconds=moment, wal=wal))
        if moment:
            assert history.trend(one).growth_bytes_s == pytest.approx(RATE)


def test_growth_rate_is_the_higher_of_the_short_and_long_term_rates() -> None:
    history = History()
    one = idle(inactive_since=at(0))
    wal = BEGIN
    for moment in range(0, 3600, 10):
        wal += (20 if moment < 1800 else 1) * MB
        history.observe(reading(one, seconds=moment, wal=wal))

    over_an_hour = history.trend(one).growth_bytes_s
    assert over_an_hour == pytest.approx(1.05 * MB, rel=0.01)

    for moment in range(3600, 3900, 10):
        wal += 50 * MB
        history.observe(reading(one, seconds=moment, wal=wal))
    assert history.trend(one).growth_bytes_s == pytest.approx(5 * MB, rel=0.01)


def test_one_reading_gives_no_rate() -> None:
    history = History()

    one = writes(history, idle(), 0)

    assert history.trend(one).growth_bytes_s is None
    assert history.trend(slot("never seen")) == Trend()
    assert History().trend(one) == Trend()


def test_simultaneous_readings_give_no_rate() -> None:
    history = History()

    one = writes(history, idle(), 0, 0.1)

    assert history.trend(one).growth_bytes_s is None


def test_readings_are_downsampled_and_expire_after_an_hour() -> None:
    history = History()

    writes(history, idle(), *(number / 10 for number in range(600)))
    assert len(history.samples("a")) == 60
    writes(history, idle(), *range(60, 8000, 5))

    samples = history.samples("a")
    assert len(samples) < 400
    assert samples[-1].at_s - samples[0].at_s < 3700
    assert history.samples("b") == ()


def test_dropped_slot_is_forgotten() -> None:
    history = History()
    one = writes(history, idle(), 0, 1)

    history.observe(reading(seconds=2, wal=BEGIN + 2 * MB))

    assert history.trend(one) == Trend()


def test_slot_can_be_forgotten() -> None:
    history = History()
    one = writes(history, idle(), 0, 1)

    history.forget("a")
    history.forget("never seen")

    assert history.trend(one) == Trend()


@pytest.mark.parametrize(
    "later", [{"seconds": -5, "wal": BEGIN + 99 * MB}, {"seconds": 5, "wal": BEGIN}]
)
def test_history_restarts_if_clock_or_wal_moves_backwards(
    later: dict[str, Any],
) -> None:
    history = History()
    one = writes(history, idle(), 0, 1)

    history.observe(reading(one, **later))

    assert history.trend(one).growth_bytes_s is None


def test_server_without_wal_position_gives_no_sample() -> None:
    history = History()
    one = idle()

    history.observe(reading(one, wal=None))
    history.observe(reading(one, seconds=5, wal=None))

    assert history.trend(one).growth_bytes_s is None
    assert history.samples("a") == ()


def test_inactive_since_from_the_server_overrides_the_observed_time() -> None:
    history = History()

    told = writes(history, idle(inactive_since=at(-100)), 0)
    assert history.trend(told).inactive_s == 100

    seen = writes(history, idle(), 10, 15)
    assert history.trend(seen).inactive_s == 15
    assert history.trend(writes(history, slot(), 16)).inactive_s is None
    assert history.trend(writes(history, idle(), 17, 19)).inactive_s == 2


def test_single_reading_gives_no_inactive_time() -> None:
    history = History(is_continuous=False)

    one = writes(history, idle(), 0, 1)

    assert history.trend(one).inactive_s is None


def test_lagging_consumer_that_confirms_nothing_is_stuck() -> None:
    history = History()

    one = writes(history, behind(20 * MB), 0, 10, 70)

    trend = history.trend(one)
    assert trend.stuck_s == 70
    assert trend.is_settled
    assert trend.growth_bytes_s == RATE


def test_consumer_becomes_stuck_when_it_falls_behind() -> None:
    history = History()

    one = writes(history, slot(), 0, 10)
    assert history.trend(one).stuck_s is None
    writes(history, one, 20, 30)

    assert history.trend(one).stuck_s == 10


def test_consumer_that_confirms_is_not_stuck() -> None:
    history = History()
    writes(history, behind(40 * MB), 0, 10)

    one = writes(history, behind(30 * MB), 20)

    assert history.trend(one).stuck_s == 0
    assert history.trend(writes(history, idle(), 21)).stuck_s is None


def test_remaining_wal_budget_is_the_servers_safe_wal_size() -> None:
    one = behind(250 * MB)

    left = budget(reading(one), one, Limits(disk=2 * GB))

    assert left == Budget(
        safe_bytes=750 * MB, share=0.25, source="max_slot_wal_keep_size"
    )


def test_used_share_of_the_wal_budget_can_exceed_one() -> None:
    one = replace(behind(100 * MB), safe_wal_bytes=-20 * MB)
    empty = replace(slot(), safe_wal_bytes=0)

    over = budget(reading(one), one, Limits())

    assert over is not None
    assert over.share == 1.25
    assert budget(reading(empty), empty, Limits()) == Budget(
        safe_bytes=0, share=1.0, source="max_slot_wal_keep_size"
    )


def test_disk_limit_is_the_budget_without_a_server_limit() -> None:
    one = replace(behind(250 * MB), safe_wal_bytes=None)

    assert budget(reading(one), one, Limits()) is None
    assert budget(reading(one), one, Limits(disk=1 * GB)) == Budget(
        safe_bytes=774 * MB, share=250 / 1024, source="the disk limit"
    )


def test_lost_slot_has_no_budget() -> None:
    one = slot(wal_status=WalStatus.LOST)

    assert budget(reading(one), one, Limits(disk=1 * GB)) is None


LEFT = Budget(safe_bytes=600 * MB, share=0.4, source="max_slot_wal_keep_size")


@pytest.mark.parametrize(
    ("left", "trend", "seconds"),
    [
        (None, Trend(growth_bytes_s=RATE, is_settled=True), None),
        (LEFT, Trend(growth_bytes_s=RATE, is_settled=True), 600),
        (LEFT, Trend(growth_bytes_s=RATE), None),
        (LEFT, Trend(growth_bytes_s=0.0, is_settled=True), None),
        (LEFT, Trend(growth_bytes_s=-1.0, is_settled=True), None),
        (LEFT, Trend(is_settled=True), None),
        (replace(LEFT, safe_bytes=-1), Trend(), 0),
    ],
)
def test_time_to_loss_is_remaining_budget_over_growth_rate(
    left: Budget | None, trend: Trend, seconds: float | None
) -> None:
    assert time_to_loss_s(left, trend) == seconds


@pytest.mark.parametrize(
    ("before", "now", "expected"),
    [
        (slot(), slot(), False),
        (slot(wal_status=WalStatus.LOST), slot(), True),
        (slot(), slot(wal_status=WalStatus.LOST), False),
        (slot(), slot(plugin="wal2json"), True),
        (slot(decoded_transactions=7), slot(decoded_transactions=0), True),
        (slot(decoded_transactions=7), slot(decoded_transactions=9), False),
        (
            slot(decoded_transactions=7),
            slot(decoded_transactions=0, statistics_reset_at=at(0)),
            False,
        ),
    ],
)
def test_recreated_slot_is_recognized(
    before: Slot,
    now: Slot,
    expected: bool,  # noqa: FBT001 - a table's column
) -> None:
    assert is_replaced(before, now, has_restarted=False) is expected


def test_statistics_cleared_by_restart_do_not_imply_recreation() -> None:
    before, now = slot(decoded_transactions=7), slot(decoded_transactions=0)

    assert not is_replaced(before, now, has_restarted=True)


def test_wal_growth_is_known_at_the_first_reading() -> None:
    history = History(is_continuous=False)
    written = (Written(at(-100), Lsn(BEGIN - 100 * MB)), Written(at(-50), Lsn(BEGIN)))

    one = idle()
    for moment in (0, 1):
        history.observe(replace(reading(one, seconds=moment), written=written))

    assert history.trend(one).growth_bytes_s == pytest.approx(100 * MB / 101)
    assert history.trend(one).is_settled


def test_burst_on_newly_started_server_raises_no_alarm() -> None:
    history = History(is_continuous=False)
    burst = (Written(at(-2), Lsn(BEGIN - 100 * MB)),)

    one = idle()
    history.observe(replace(reading(one), written=burst))

    assert history.trend(one).growth_bytes_s == 50 * MB
    assert not history.trend(one).is_settled


def test_stalled_slot_is_forecast_from_the_second_reading() -> None:
    history = History()
    one = writes(history, behind(20 * MB), 0, 10)
    trend = history.trend(one)
    assert not trend.is_settled
    assert time_to_loss_s(LEFT, trend) == 600

    gone = writes(history, idle(inactive_since=at(15)), 20)
    assert time_to_loss_s(LEFT, history.trend(gone)) == 600


def test_free_disk_space_is_the_budget_without_any_limit() -> None:
    one = replace(behind(250 * MB), safe_wal_bytes=None)
    look = reading(one, free_disk_bytes=750 * MB)

    assert budget(look, one, Limits()) == Budget(750 * MB, 0.25, DISK)
