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

    disk, connections = json.loads((tmp_path / "report.json").read_text())["tables"]
    payloads, stored, inserted, *_ = (
        [int(size.replace(",", "")) for size in row[1:]]
        for row in (disk["head"], *disk["rows"])
    )
    page = (ROOT / "docs" / "production.md").read_text("utf-8")
    rules = re.findall(r"\| ([\d.]+) . payload \+ (\d+) bytes \|", page)
    for sizes, (factor, overhead) in zip((stored, inserted), rules, strict=True):
        for payload, size in zip(payloads, sizes, strict=True):
            assert size <= float(factor) * payload + int(overhead) <= 1.5 * size
    (_, alone), (_, both) = connections["rows"]
    assert f"| Kafka, JSON lines | {alone} / {both} |" in page
