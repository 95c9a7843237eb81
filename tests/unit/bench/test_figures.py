"""The statistics of the benchmarks: medians, percentiles, ratios and rates."""

import pytest

from bench.figures import (
    Spread,
    nearest_rank,
    paired_ratio,
    percentiles,
    rates,
    spread,
    thinned,
)


def test_spread_has_median_minimum_and_maximum() -> None:
    assert spread([3.0, 1.0, 8.0]) == Spread(low=1.0, median=3.0, high=8.0)


def test_median_of_an_even_count_is_interpolated() -> None:
    assert spread([4.0, 1.0, 2.0, 8.0]).median == 3.0


def test_empty_input_has_no_spread_or_percentiles() -> None:
    with pytest.raises(ValueError, match="no values"):
        spread([])
    with pytest.raises(ValueError, match="no values"):
        percentiles([])


def test_percentiles_are_values_that_were_measured() -> None:
    found = percentiles([float(value) for value in range(200, 0, -1)])

    assert (found.count, found.p50, found.p99, found.longest) == (200, 100, 198, 200)


def test_a_single_value_is_every_percentile() -> None:
    found = percentiles([0.25])

    assert (found.p50, found.p99, found.longest) == (0.25, 0.25, 0.25)


@pytest.mark.parametrize(("percent", "value"), [(0, 1), (25, 1), (26, 2), (100, 4)])
def test_percentile_rank_is_rounded_up_and_in_range(
    percent: float, value: float
) -> None:
    assert nearest_rank([1, 2, 3, 4], percent) == value


def test_ratios_are_computed_per_pair_of_runs() -> None:
    """If the machine slows down halfway, both runs of each pair are affected alike."""
    ours = [100.0, 90.0, 50.0]
    theirs = [50.0, 30.0, 25.0]

    assert paired_ratio(ours, theirs) == Spread(low=2.0, median=2.0, high=3.0)


def test_a_run_without_a_partner_is_left_out_of_the_ratio() -> None:
    assert paired_ratio([4.0, 9.0], [2.0]) == Spread(low=2.0, median=2.0, high=2.0)


def test_no_ratio_without_a_complete_pair() -> None:
    assert paired_ratio([], [1.0]) is None
    assert paired_ratio([1.0], [0.0]) is None


def test_rate_is_plotted_at_the_middle_of_its_window() -> None:
    points = [(0.0, 0.0), (0.5, 10.0), (1.0, 30.0), (2.0, 130.0)]

    assert rates(points, 1.0) == [(0.5, 30.0), (1.5, 100.0)]


def test_incomplete_window_has_no_rate() -> None:
    assert rates([(0.0, 0.0), (0.4, 10.0)], 1.0) == []
    assert rates([], 1.0) == []


def test_downsampling_keeps_the_first_and_last_point() -> None:
    points = list(range(1_001))

    kept = thinned(points, 11)

    assert kept == list(range(0, 1_001, 100))


def test_short_series_is_not_downsampled() -> None:
    assert thinned([1, 2, 3], 3) == [1, 2, 3]
