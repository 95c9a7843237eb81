"""A file of JSON lines."""

import contextlib
import json
import os
import tempfile
from pathlib import Path

from tests.brokers.base import (
    Broker,
)
from tests.system.oracle import Record


class JsonLines(Broker):
    sink = "jsonl"
    is_remote, is_readable = False, True

    async def open(self, _servers):
        folder = self.enter_context(tempfile.TemporaryDirectory())
        self._path = Path(folder, "events.jsonl")
        self._path.touch()
        self._earlier = []  # the records of deleted files
        self._erased = {}  # by line number
        self.settings |= {
            "CDC_JSONL__PATH": str(self._path),
            "CDC_OUTBOX__TOPIC": "{aggregatetype}",
        }

    async def accept_large_events(self):
        """Files have no size limit."""

    async def stored_position(self, _database):
        with contextlib.suppress(FileNotFoundError):
            stored = json.loads(self._path.with_suffix(".jsonl.position").read_text())
            return stored.get(self.name, {}).get("position")

    async def delete_parking_store(self):
        self._path.with_suffix(".jsonl.parked").unlink(missing_ok=True)

    async def records(self):
        """Return all that was ever written, even if it has been erased since."""
        return self._earlier + [
            self._erased.get(at) or _of_line(line)
            for at, line in enumerate(self._lines)
        ]

    async def erase(self, numbers):
        """Overwrite the lines of some events with spaces, as the relay appends."""
        with self._path.open("r+b") as file:
            for at, line in enumerate(self._lines):
                if at not in self._erased and _of_line(line).number in numbers:
                    self._erased[at] = _of_line(line)._replace(is_erased=True)
                    file.write(b" " * len(line) + b"\n")
                else:
                    file.seek(len(line) + 1, os.SEEK_CUR)

    async def delete_topic(self):
        """Delete the file, which has all topics."""
        self._earlier = [one._replace(is_erased=True) for one in await self.records()]
        self._erased = {}
        self._path.unlink()

    @property
    def _lines(self):
        with contextlib.suppress(FileNotFoundError):
            return self._path.read_bytes().split(b"\n")[:-1]
        return []


def _of_line(line):
    event = json.loads(line)
    return Record(event["topic"], event["key"], event["value"], dict(event["headers"]))
