"""The benchmark of sizes gives the figures of the production checklist."""

import json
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
    assert f"| Table and indexes | {stored / 1000:.1f} KB |" in page
    assert f"| WAL of the inserts | {inserted / 1000:.1f} KB |" in page
    assert f"{alone} for a leader, or {both} with a standby" in page
