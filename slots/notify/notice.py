"""An alarm as its receivers see it, and the messages that raise and clear it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from slots.alarm_tracker import AlarmState
from slots.errors import runbook
from slots.notify.markup import inert

if TYPE_CHECKING:
    from datetime import datetime

    from slots.alarm_tracker import Alarm
    from slots.state import Level

_LONGEST_TEXT: Final = 4000
"""The length that Slack recommends as a message's limit."""


class Key(NamedTuple):
    """Identifies an alarm among those of one relay or watch."""

    slot_name: str
    kind: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Notice:
    """An active alarm, with everything that a message says about it."""

    kind: str
    level: Level
    since: datetime
    server: str = ""
    slot_name: str = ""
    slot_type: str = ""
    database: str = ""
    detail: str = ""
    remedy: str = ""
    runbook: str = ""

    @classmethod
    def of(cls, alarm: Alarm, server: str) -> Notice:
        return cls(
            kind=alarm.kind.value,
            level=alarm.level,
            since=alarm.since,
            server=server,
            slot_name=alarm.slot_name,
            slot_type=alarm.slot_type,
            database=alarm.database,
            detail=alarm.text,
            remedy=alarm.remedy,
            runbook=runbook(alarm.kind.alert.lower()),
        )

    @property
    def key(self) -> Key:
        return Key(self.slot_name, self.kind)


@dataclass(frozen=True, slots=True)
class Message:
    """Raises or clears an alarm at one destination.

    ``was`` is the level that the destination last heard. In a reminder, it equals the
    alarm's level.
    """

    state: AlarmState
    notice: Notice
    was: Level
    at: datetime

    @property
    def clears(self) -> bool:
        return self.state is AlarmState.CLEARED

    def sentence(self, limit: int = _LONGEST_TEXT) -> str:
        """Return one line for a person, of at most ``limit`` characters.

        A long description is shortened before the remedy is.
        """
        notice = self.notice
        subject = "replication slots"
        if notice.slot_name:
            subject = f"slot {notice.slot_name}"
        where = f"{notice.kind}: {subject} at {notice.server}"
        if self.clears:
            return _shortened(inert(f"CLEARED {where}"), limit)
        still = "STILL " if self.was is notice.level else ""
        problem = inert(f"{still}{notice.level.name} {where}: {notice.detail}")
        remedy = inert(f". {notice.remedy}")
        problem = _shortened(problem, max(limit - len(remedy), limit // 4))
        # Markup can begin in one part and end in the other.
        return _shortened(inert(problem + remedy), limit)

    def document(self) -> dict[str, Any]:
        """Return the body for a webhook; chat services show its ``text``."""
        notice = self.notice
        return {
            "text": self.sentence(),
            "state": self.state.value,
            "alarm": notice.kind,
            "level": notice.level.word,
            "was": self.was.word,
            "server": notice.server,
            "slot_name": notice.slot_name or None,
            "slot_type": notice.slot_type or None,
            "database": notice.database or None,
            "detail": notice.detail,
            "remedy": notice.remedy,
            "runbook": notice.runbook,
            "since": notice.since.isoformat(),
            "at": self.at.isoformat(),
        }


def _shortened(text: str, limit: int) -> str:
    return text if len(text) <= limit else text[: limit - 3] + "..."
