"""Runs are compared in pairs, and a pair with a failed run is left out."""

from dataclasses import replace

import pytest

from bench.catch_up import HEAD, add_rows
from bench.growth import growths
from bench.laps import arrived, both, middle, panels
from bench.race import Point, Run, warmed
from bench.table import NOTHING, Table


def a_run(who: str, seconds: float, *, cpu_s: float = 0.1) -> Run:
    way = (
        Point(seconds=0, events=0, rss_bytes=2**20),
        Point(seconds=seconds, events=1_000, rss_bytes=2 * 2**20),
    )
    return Run(
        contestant=who,
        events=1_000,
        repeated=0,
        seconds=seconds,
        cpu_s=cpu_s,
        walsender_cpu_s=seconds / 4,
        rss_peak_bytes=3 * 2**20,
        rss_rest_bytes=2**20,
        points=way,
    )


def test_run_has_a_rate_and_a_cost_per_event() -> None:
    run = a_run("walferry", 2.0, cpu_s=0.01)

    assert run.rate == 500
    assert run.cpu_us == pytest.approx(10)


def test_failed_run_removes_its_pair_from_the_comparison() -> None:
    first, second, third = (a_run("a", seconds) for seconds in (1, 2, 3))

    assert both([first, None, third], [third, second, first]) == [
        (first, third),
        (third, first),
    ]
    assert arrived([None, second]) == [second]


def test_median_run_is_an_actual_run() -> None:
    slow, even, fast = (a_run("a", seconds) for seconds in (3, 2, 1))

    assert middle([slow, fast, even]) is even
    assert middle([fast, slow]) is slow


def test_row_shows_speed_and_cost_relative_to_walferry() -> None:
    table = Table(title="t", head=HEAD)
    ours = [a_run("walferry", 1.0), a_run("walferry", 1.0)]
    theirs = [a_run("other", 2.0, cpu_s=0.4), a_run("other", 4.0, cpu_s=0.4)]

    add_rows(table, "load", {"walferry": [*ours], "other": [*theirs]})

    us, them = (dict(zip(HEAD, row, strict=True)) for row in table.rows)
    assert us["walferry is x as fast"] == NOTHING
    assert them["walferry is x as fast"] == "3.00 (2.00..4.00)"
    assert them["walferry takes x of that"] == "0.25 (0.25..0.25)"
    assert them["walsender busy %"] == "25"


def test_contestant_that_never_finished_is_reported() -> None:
    table = Table(title="t", head=HEAD)

    add_rows(table, "load", {"walferry": [a_run("walferry", 1)], "other": [None]})

    assert list(table.rows[1][:3]) == ["load", "other", "failed"]


def test_chart_omits_contestants_that_never_finished() -> None:
    rate, memory = panels("load", {"walferry": [a_run("walferry", 1)], "other": [None]})

    assert [line.name for line in rate.lines] == ["walferry"]
    assert memory.lines[0].points == [(0, 1.0), (1, 2.0)]


@pytest.mark.parametrize("base", [5_000, 100_000])
def test_scaled_loads_have_whole_transactions(base: int) -> None:
    loads = growths(base)

    assert all(
        load.count and load.count % load.in_transaction == 0 for load in loads.values()
    )
    assert loads[f"{base * 10:,} rows in one"].in_transaction == base * 10
    assert loads["no headers, 5,000 keys"].keys == 5_000
    assert loads["1 MB payloads"].payload_bytes * loads["1 MB payloads"].count <= 2e8


def way(*readings):
    points = [Point(seconds=s, events=n, rss_bytes=0, cpu_s=s / 2) for s, n in readings]
    return replace(a_run("jvm", points[-1].seconds), points=tuple(points))


def test_warm_up_is_excluded_from_rate_and_cpu_time():
    run = warmed(way((0, 0), (9, 100), (10, 500), (10.5, 750), (11, 1000)), 0.5)

    assert (run.rate, run.cpu_us, run.drift) == (500, 1000, 1)


def test_run_that_was_still_warming_up_reports_its_change_in_rate():
    assert warmed(way((0, 0), (10, 500), (12, 750), (13, 1000)), 0.5).drift == 2


def test_run_with_a_single_reading_has_a_rate():
    assert warmed(way((2, 1000)), 0.5).rate == 500
