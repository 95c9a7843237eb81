"""The benchmarks' command line selects what to measure, or explains a mistake."""

from pathlib import Path

import pytest

from bench.__main__ import RESULTS, SCENARIOS, options_of


def test_default_is_every_scenario_except_peers() -> None:
    options = options_of([])

    assert options.only[0] == "headline"
    assert set(SCENARIOS) - set(options.only) == {"peers"}
    assert (options.runs, options.events) == (5, 500_000)
    assert options.folder.parent == RESULTS


def test_named_scenarios_run_in_the_given_order() -> None:
    arguments = ["--only", "cost,catch-up", "--runs", "7", "--events", "1_000,000"]

    options = options_of(arguments)

    assert options.only == ("cost", "catch-up")
    assert (options.runs, options.events) == (7, 1_000_000)


def test_quick_overrides_the_size_options() -> None:
    options = options_of(["--quick", "--runs", "9", "--events", "999999"])

    assert (options.runs, options.events, options.seconds) == (1, 20_000, 5)


def test_folder_is_relative_to_the_working_directory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    here = Path(__file__).parent
    monkeypatch.chdir(here)

    assert options_of(["--folder", "out"]).folder == here / "out"


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["--only", "speed"], "no scenario speed; there are headline,"),
        (["--runs", "0"], "0 is not positive"),
        (["--events", "many"], "invalid"),
    ],
)
def test_invalid_argument_is_refused_with_valid_choices(
    arguments: list[str], words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as refused:
        options_of(arguments)

    assert refused.value.code == 2
    assert words in capsys.readouterr().err
