"""The benchmark of sizes gives the figures of the production checklist."""

import json
import re
import subprocess
import sys

import pytest

from docs.lists import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.postgres, pytest.mark.kafka]


@pytest.mark.timeout(400)
def test_checklist_has_the_measured_sizes(tmp_path):
    command = [sys.executable, "-m", "bench", "--only", "sizes", "--events", "50000"]
    subprocess.run([*command, "--folder", tmp_path], cwd=ROOT, check=True, timeout=360)

    (table,) = json.loads((tmp_path / "report.json").read_text())["tables"]
    stored, inserted, *_, alone, both = (
        int(size.replace(",", "")) for _, size in table["rows"]
    )
    page = (ROOT / "docs" / "production.md").read_text("utf-8")
    shown = [float(size) * 1000 for size in re.findall(r"\| ([\d.]+) KB \|", page)]
    # The page rounds to two digits, and its table had ten times as many rows.
    assert [stored, inserted] == pytest.approx(shown, abs=100)
    assert f"{alone} for a leader, or {both} with a standby" in page
