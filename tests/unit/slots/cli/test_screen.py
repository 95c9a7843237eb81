"""Terminal output: plots keep their peaks, and columns fit the width."""

from dataclasses import replace

import pytest
from rich.console import Console

from slots.alarm_tracker import Alarms
from slots.cli import render
from slots.state import History, Limits, Reading, Trend, WalStatus, diagnose
from slots.watch import View
from tests.unit.slots.readings import BEGIN, at, behind, idle, reading, slot
from walferry_base.errors import ServerUnavailable
from walferry_base.units import MB

LIMITS = Limits()


def look(*readings: Reading) -> View:
    history, alarms = History(), Alarms(LIMITS)
    for one in readings:
        alarms.observe(one, history)
    return View(
        reading=readings[-1],
        error=None,
        history=history,
        alarms=alarms.up,
    )


def drawn(view: View, width: int) -> list[str]:
    console = Console(width=width, color_system=None)
    with console.capture() as capture:
        console.print(render.picture(view, LIMITS, (), "db as ops", width=width))
    return capture.get().splitlines()


def test_plot_is_scaled_to_its_peak() -> None:
    assert render.plot([0, 50, 100], 10) == "▁▅█"
    assert render.plot([], 10) == ""
    assert render.plot([0, 0], 10) == "▁▁"
    assert render.plot([-5, 10], 10) == "▁█"


def test_downsampled_plot_keeps_every_peak() -> None:
    values = [0.0] * 1000
    values[777] = 1.0

    assert render.plot(values, 20).count("█") == 1
    assert len(render.plot(values, 20)) == 20


@pytest.mark.parametrize("width", [80, 160])
def test_everything_fits_the_terminal(width: int) -> None:
    slots = (
        behind(600 * MB, active_address="10.0.0.1"),
        idle("billing_outbox", inactive_since=at(-5000)),
        slot("made", confirmed_flush_lsn=None),
        idle("gone", wal_status=WalStatus.LOST, invalidation_reason="wal_removed"),
        slot("standby", slot_type="physical", plugin=None, database=None),
    )
    view = look(
        reading(*slots),
        reading(*slots, seconds=90, wal=BEGIN + 50 * MB),
    )

    lines = drawn(view, width)

    assert max(len(line.rstrip()) for line in lines) <= width
    assert lines[0].startswith("db as ops  12:01:30 UTC")
    for name in ("a", "billing_outbox", "made", "gone", "standby"):
        assert any(line.startswith(name) for line in lines)
    assert any("lost" in line for line in lines)
    assert any("█" in line for line in lines)
    assert any("`slots why NAME`" in line for line in lines)


def test_absence_of_slots_or_alarms_is_stated() -> None:
    assert "there are no replication slots" in "".join(drawn(look(reading()), 80))
    assert "no alarms" in "".join(drawn(look(reading(slot())), 80))


def test_failed_reading_shows_the_reason() -> None:
    view = replace(look(reading(slot())), reading=None, error=ServerUnavailable("away"))

    assert "db as ops: away" in "".join(drawn(view, 80))
    assert list(render.plain_lines(view, LIMITS, ())) == []


def test_plain_output_has_one_line_per_slot() -> None:
    view = look(reading(behind(30 * MB, 5 * MB), idle("b", wal_status=None)))

    first, second = render.plain_lines(view, LIMITS, ())
    assert first.split() == [
        "2026-12-01T12:00:00Z",
        "a",
        "ok",
        "reserved",
        "active",
        "retained=35MB",
        "lag=30MB",
        "gap=5MB",
        "growth=-",
    ]
    assert second.split()[1:5] == ["b", "ok", "-", "inactive"]
    (none,) = render.plain_lines(look(reading()), LIMITS, ())
    assert none.endswith("there are no replication slots")
    assert len(list(render.plain_lines(view, LIMITS, ("a",)))) == 1


def test_slot_details_include_the_overall_severity() -> None:
    console = Console(width=100, color_system=None)
    for one in (behind(900 * MB, synced=True, failover=True), slot(temporary=True)):
        found = diagnose(reading(one), one, Trend(), LIMITS)
        with console.capture() as capture:
            console.print(render.slot_details(found))
        shown = capture.get()
        assert "verdict:" in shown
        assert ("verdict: critical" in shown) is (one.synced is True)


def test_slot_that_retains_nothing_is_reported_as_such() -> None:
    one = slot()
    look_at = replace(
        reading(one), server=replace(reading().server, sees_sessions=False)
    )

    lines = [
        str(x) for x in render.cause_lines(diagnose(look_at, one, Trend(), LIMITS))
    ]

    assert "  no significant WAL is retained" in lines
    assert any("GRANT pg_monitor TO ops" in line for line in lines)
