"""Records the alarms that a release's relay leaves open, and the files that note them.

The relay cannot start, and tells stand-ins of Discord and PagerDuty.
"""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.released.capture import write_json
from tests.servers.alert_services import DISCORD, PAGERDUTY, AlertServices

# These name the files and the incident, so they must be the same on every machine.
SETTINGS = {
    "CDC_POSTGRES__DSN": "host=/nonexistent port=5432 dbname=shop user=relay",
    "CDC_SLOT__NAME": "shop",
    "CDC_SINK": "jsonl",
    "CDC_JSONL__PATH": "events.jsonl",
    "CDC_STARTUP_TIMEOUT_S": "1",
    "CDC_ALARMS__NOTIFY": f"{DISCORD} {PAGERDUTY}",
}


def record(checkout, folder):
    with AlertServices() as services, tempfile.TemporaryDirectory() as empty:
        env = SETTINGS | services.environment | {"TMPDIR": empty}
        env["PYTHONPATH"] = f"{checkout}{os.pathsep}{env['PYTHONPATH']}"
        env["PYTHONDONTWRITEBYTECODE"] = "1"
        command = [sys.executable, "-m", "cdc.cli", "run"]
        subprocess.run(command, env=env, cwd=empty, timeout=120, check=False)
        files = sorted(Path(empty).glob("walferry-alarms-*/*"))
        assert (len(files), len(services.incidents)) == (2, 1)
        recording = {
            "files": {file.name: file.read_text() for file in files},
            "incidents": services.incidents,
        }
    write_json(folder / "open_alarms.json", recording)
