"""Keeps a file for each open alarm, so that a restart neither repeats nor forgets it.

The files are in the temporary directory, because the database and the broker may be
what has failed. They are only an aid: without them, an alarm is sent again.
"""

from __future__ import annotations

import hashlib
import json
import os
import stat
import tempfile
from contextlib import suppress
from dataclasses import asdict
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING

from slots.alarm_tracker import AlarmState
from slots.notify.notice import Message, Notice
from slots.state import Level

if TYPE_CHECKING:
    from slots.notify.notice import Key


class SentFiles:
    """The open alarms that this host has sent from one origin to one destination."""

    def __init__(self, identity: str) -> None:
        self._prefix = digest(identity)

    def read(self) -> dict[Key, Message]:
        """Return the last message about each alarm; unreadable files are ignored."""
        found = {}
        with suppress(OSError):
            for path in _folder().glob(f"{self._prefix}-*"):
                with suppress(OSError, ValueError, TypeError, KeyError):
                    message = _parsed(path.read_bytes())
                    found[message.notice.key] = message
        return found

    def record(self, message: Message) -> None:
        """Note a message that the destination has accepted."""
        with suppress(OSError):
            path = _folder() / f"{self._prefix}-{digest(*message.notice.key)}"
            if message.clears:
                path.unlink()
            else:
                stored = {"at": message.at, "notice": asdict(message.notice)}
                path.write_text(json.dumps(stored, default=str), "ascii")


def digest(*parts: str) -> str:
    """Return a name that is the same in every process, and reveals no part."""
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:32]


def _folder() -> Path:
    # systemd may give each start of a service a new temporary directory.
    runtime = os.environ.get("RUNTIME_DIRECTORY", "").partition(":")[0]
    folder = Path(runtime or tempfile.gettempdir(), f"walferry-alarms-{os.geteuid()}")
    folder.mkdir(mode=0o700, exist_ok=True)
    found = folder.lstat()
    # Whoever can write here can suppress an alarm.
    is_shared = found.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
    if found.st_uid != os.geteuid() or is_shared or not stat.S_ISDIR(found.st_mode):
        raise PermissionError(folder)
    return folder


def _parsed(content: bytes) -> Message:
    stored = json.loads(content)
    fields = stored["notice"]
    fields["level"] = Level(fields["level"])
    fields["since"] = datetime.fromisoformat(fields["since"])
    at = datetime.fromisoformat(stored["at"])
    return Message(AlarmState.RAISED, Notice(**fields), Level.OK, at)
