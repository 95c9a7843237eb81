"""The content of the status page of `slots watch`."""

import pytest

from slots.page import SPAN_S, Figure, Page, curve, instruction, slots_page
from slots.state import History, Limits, Reading, Slot, WalStatus
from slots.watch import View
from tests.unit.slots.readings import BEGIN, behind, idle, reading, seen, slot
from walferry_base.errors import ServerUnavailable
from walferry_base.units import MB, show_bytes


def lost(name: str) -> Slot:
    return idle(name, wal_status=WalStatus.LOST)


def page(view: View | None, limits: Limits | None = None) -> Page:
    return slots_page(view, limits or Limits(), (), "db.example:5432")


def figures(one: Page, number: int = 0) -> dict[str, Figure]:
    return {figure.label: figure for figure in one.sections[number].figures}


@pytest.mark.parametrize(
    ("now", "sentence"),
    [
        (reading(), "There are no replication slots"),
        (reading(slot()), "The replication slot is healthy"),
        (reading(slot("a"), slot("b")), "All 2 slots are healthy"),
        (reading(lost("a")), "The replication slot needs attention"),
        (reading(slot("a"), lost("b")), "1 of 2 slots needs attention"),
        (reading(lost("a"), lost("b")), "2 of 2 slots need attention"),
        (reading(slot(), max_replication_slots=1), "Something needs attention"),
    ],
)
def test_summary_counts_slots_that_need_attention(now: Reading, sentence: str) -> None:
    shown = page(seen(now))

    assert shown.sentence == sentence
    assert (shown.level == "ok") == (not shown.advice)


def test_page_is_empty_before_the_first_poll() -> None:
    shown = page(None)

    assert (shown.sentence, shown.sections) == ("Querying the slots", [])


def test_unreadable_slots_are_not_shown_as_healthy() -> None:
    error = ServerUnavailable("db.example:5432: connection refused")

    shown = page(View(error=error, history=History(), alarms=()))

    assert (shown.level, shown.sentence) == ("warning", "The slots cannot be read")
    assert shown.reason == "db.example:5432: connection refused"


def test_slot_shows_retained_wal_and_forecast() -> None:
    """The consumer has stopped, and the server writes 4 MB per second."""
    readings = [
        reading(
            idle(safe_wal_bytes=(1000 - 40 * number) * MB),
            seconds=10 * number,
            wal=BEGIN + 40 * number * MB,
        )
        for number in range(10)
    ]

    shown = page(seen(*readings))

    kept, left, end = shown.sections[0].figures
    assert (kept.value, kept.note) == ("360 MB", "360 MB not confirmed by its consumer")
    assert kept.curve is not None
    assert kept.curve.points[0] == (90.0, 0.0)
    assert kept.curve.top == "360 MB"
    assert (left.value, left.share) == ("36% used", 0.36)
    assert left.note == "640 MB left of max_slot_wal_keep_size"
    assert (end.value, end.note) == ("in 2 min 40 s", "growing by 4 MB/s")
    assert shown.sections[0].note.startswith("inactive for 1 min 30 s")


def test_transaction_gap_is_shown_separately() -> None:
    shown = page(seen(reading(behind(30 * MB, 10 * MB))))

    kept = figures(shown)["WAL retained"]
    assert kept.value == "40 MB"
    assert kept.note.endswith("10 MB confirmed but not released")
    assert figures(shown)["Limit reached"].value == "not expected"


def test_unlimited_and_exceeded_budgets_are_labelled() -> None:
    free = page(seen(reading(slot(safe_wal_bytes=None), max_slot_wal_keep_bytes=None)))
    late = slot(safe_wal_bytes=-MB, wal_status=WalStatus.UNRESERVED)
    full = page(seen(reading(late)))

    assert figures(free)["WAL budget"].value == "no limit"
    assert figures(free)["Limit reached"].value == "unknown"
    assert figures(full)["Limit reached"].value == "now"


def test_forecast_of_weeks_is_not_shown() -> None:
    """Growth of one byte per second is noise."""
    readings = [
        reading(idle(), seconds=10 * number, wal=BEGIN + 10 * number)
        for number in range(10)
    ]

    assert figures(page(seen(*readings)))["Limit reached"].value == "not expected"


def test_lost_slot_comes_first_without_figures() -> None:
    shown = page(seen(reading(slot("a"), lost("b"))))

    assert [one.title for one in shown.sections] == ["Slot b", "Slot a"]
    assert (shown.sections[0].figures, shown.sections[0].level) == ([], "critical")


@pytest.mark.parametrize(
    ("remedy", "shown"),
    [
        ("start it", "Start it"),
        ("`cdc init`, or ALTER x", "`cdc init`, or ALTER x"),
        (
            "with room: ALTER SYSTEM SET a = 1; SELECT f(); or `slots drop b`",
            "With room: `ALTER SYSTEM SET a = 1; SELECT f();` or `slots drop b`",
        ),
        ("run `SELECT 1;`", "Run `SELECT 1;`"),
    ],
)
def test_commands_and_sql_can_be_copied(remedy: str, shown: str) -> None:
    assert instruction(remedy) == shown


def test_shared_remedy_is_shown_once() -> None:
    """Retained WAL and lag are investigated with the same command."""
    limits = Limits.of({"retained": "1MB", "lag": "1MB"})
    now = reading(behind(30 * MB))

    shown = page(seen(now, limits=limits))

    (advice,) = shown.advice
    assert advice.text == (
        "Slot a: its consumer has not confirmed 30 MB of WAL; 30 MB of WAL retained"
    )
    assert advice.remedies == ["Find the cause with `slots why a`"]


def test_chart_covers_recent_minutes_and_keeps_noise_flat() -> None:
    drawn = curve([(SPAN_S + 1, 9.0), (60.04, 1234.5), (2.0, None)], show_bytes)
    calm = curve([(2.0, 0.012)], show_bytes)

    assert (drawn.points, drawn.edge) == ([(60.0, 1230.0), (2.0, None)], 1230.0)
    assert drawn.top == "1.2 kB"
    assert calm.edge == 1.0
    assert curve([], show_bytes).top == ""
