"""Records what a release stores, in a new folder here.

    python -m tests.released REVISION [PART...]

The release's own code writes everything, on real servers. Never edit a recording; if
one part fails, name it to record it again. A new stored format gets a module here, with
a function ``record(checkout, folder)``, and a test that opens what it has recorded.
"""

import argparse
import subprocess
import tempfile
import tomllib
from pathlib import Path

from tests.released import (
    bookmarks,
    capture,
    delivery_note,
    discards_and_options,
    inbox_retries,
    inbox_retrying,
    inherited_rows,
    nats_stream,
    open_alarms,
    position_index,
    pubsub_messages,
    withheld_rows,
)
from tests.released.archives import ROOT, record_chart, record_library

PARTS = {
    "capture": capture.record,
    "bookmarks": bookmarks.record,
    "delivery_note": delivery_note.record,
    "discards_and_options": discards_and_options.record,
    "inbox_retries": inbox_retries.record,
    "inbox_retrying": inbox_retrying.record,
    "inherited_rows": inherited_rows.record,
    "nats_stream": nats_stream.record,
    "open_alarms": open_alarms.record,
    "position_index": position_index.record,
    "pubsub_messages": pubsub_messages.record,
    "withheld_rows": withheld_rows.record,
    "chart": record_chart,
    "library": record_library,
}


def git(*arguments):
    return subprocess.check_output(["git", "-C", ROOT, *arguments], timeout=120)


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("revision", help="the release's tag or commit")
    parser.add_argument("parts", nargs="*", choices=PARTS, help="by default, all")
    arguments = parser.parse_args()
    commit = git("rev-parse", "--verify", f"{arguments.revision}^{{commit}}").decode()
    with tempfile.TemporaryDirectory() as name:
        checkout = Path(name)
        archive = git("archive", commit.strip())
        subprocess.run(["tar", "-xC", checkout], input=archive, check=True)
        project = tomllib.loads((checkout / "pyproject.toml").read_text("utf-8"))
        folder = capture.HERE / f"{project['project']['version']}-{commit[:7]}"
        folder.mkdir(exist_ok=True)
        for part in arguments.parts or PARTS:
            print(f"recording {part} in {folder}", flush=True)  # noqa: T201
            PARTS[part](checkout, folder)


if __name__ == "__main__":
    main()
