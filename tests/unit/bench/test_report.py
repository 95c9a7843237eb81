"""Results are saved as they arrive, so that no measurement is lost."""

from typing import Any
lazy from pathlib import Path

import orjson
import pytest

from bench.machine import machine
from bench.picture import Line, Panel
from bench.report import Report
from bench.table import Table


def stored(folder: Path) -> dict[str, Any]:
    document: dict[str, Any] = orjson.loads((folder / "report.json").read_bytes())
    return document


def test_measurement_is_saved_immediately(tmp_path: Path) -> None:
    report = Report(tmp_path / "new", machine())

    report.keep("races", {"rate": 5})

    assert stored(tmp_path / "new")["readings"] == {"races": [{"rate": 5}]}


def test_interrupted_table_is_printed_and_saved(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    report = Report(tmp_path, machine())

    def interrupted() -> None:
        with report.table(Table(title="Rates", head=("who", "events/s"))) as table:
            table.add("walferry", "7")
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        interrupted()

    assert "walferry" in capsys.readouterr().out
    assert "| walferry | 7 |" in (tmp_path / "report.md").read_text()
    assert stored(tmp_path)["tables"][0]["rows"] == [["walferry", "7"]]


def test_failed_measurement_appears_in_every_output(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    report = Report(tmp_path, machine())
    assert not report.has_failures

    report.failed("walbox: no Python")

    assert report.has_failures
    assert "FAILED: walbox: no Python" in capsys.readouterr().out
    assert "- walbox: no Python" in (tmp_path / "report.md").read_text()
    assert stored(tmp_path)["failures"] == ["walbox: no Python"]


def test_unavailable_contestant_is_listed_but_does_not_count_as_a_failure(
    tmp_path: Path,
) -> None:
    report = Report(tmp_path, machine())

    report.left_out("walbox: not installed")

    assert not report.has_failures
    assert "## Left out\n\n- walbox: not" in (tmp_path / "report.md").read_text()
    assert stored(tmp_path)["left_out"] == ["walbox: not installed"]


def test_chart_file_is_written_only_after_a_panel_is_added(tmp_path: Path) -> None:
    report = Report(tmp_path, machine())
    report.write()
    assert not (tmp_path / "rates.svg").exists()

    report.show([Panel(title="x", lines=[Line(name="a", points=[(0, 1)])])])
    report.write()

    assert (tmp_path / "rates.svg").read_text().startswith("<svg")
    assert "(rates.svg)" in (tmp_path / "report.md").read_text()


def test_machine_and_versions_precede_the_results(tmp_path: Path) -> None:
    report = Report(tmp_path, machine())

    report.version("Kafka", "4.4.0")
    report.write()

    text = (tmp_path / "report.md").read_text()
    assert "Kafka 4.4.0" in text
    assert f"{stored(tmp_path)['machine']['cores']} cores of " in text
    assert "python -m bench" in text


def test_no_temporary_file_is_left_behind(tmp_path: Path) -> None:
    report = Report(tmp_path, machine())

    report.write()

    assert sorted(path.name for path in tmp_path.iterdir()) == [
        "report.json",
        "report.md",
    ]
