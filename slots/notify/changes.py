"""Sinks for the alarm changes that a ``Watch`` reports."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

import structlog

from slots.alarm_tracker import AlarmState
from slots.errors import runbook
from slots.notify.notice import Message, Notice
from slots.notify.notifier import Notifier
from slots.state import Level

if TYPE_CHECKING:
    from pydantic import SecretStr

    from slots.alarm_tracker import Change
    from slots.notify.notice import Key

_log = structlog.get_logger("slots.alarms")


class AlarmSink(Protocol):
    """A destination for alarm changes."""

    def deliver(self, change: Change, server: str) -> None:
        """Accept an alarm change; must neither block nor raise."""
        ...


def sentence(change: Change, server: str) -> str:
    """Describe in one line an alarm that was raised, changed level or cleared."""
    return _message(change, server).sentence()


def document(change: Change, server: str) -> dict[str, Any]:
    """Return the webhook body for an alarm change; chat services show its ``text``."""
    return _message(change, server).document()


def _message(change: Change, server: str) -> Message:
    return Message(change.state, Notice.of(change.alarm, server), change.was, change.at)


class AlarmLog:
    """Writes alarm changes to the log."""

    def deliver(self, change: Change, server: str) -> None:
        """Log the change at a level that matches its severity."""
        alarm = change.alarm
        facts = {
            "alarm": alarm.kind.value,
            # "level" is reserved for the log level.
            "alarm_level": alarm.level.word,
            "slot": alarm.slot_name or None,
            "server": server,
        }
        if change.state is AlarmState.CLEARED:
            _log.info("alarm_cleared", **facts)
            return
        write = _log.error if alarm.level is Level.CRITICAL else _log.warning
        facts |= {"detail": alarm.text, "remedy": alarm.remedy}
        write("alarm_raised", **facts, runbook=runbook(alarm.kind.alert.lower()))


class Webhook(Notifier):
    """A notifier that serves as a sink of a ``Watch``; runs inside ``async with``."""

    def __init__(self, url: SecretStr) -> None:
        super().__init__(url, "webhook")
        self._active: dict[Key, Notice] = {}

    def deliver(self, change: Change, server: str) -> None:
        """Apply a change to the alarms that the destinations should know."""
        notice = Notice.of(change.alarm, server)
        self._active[notice.key] = notice
        if change.state is AlarmState.CLEARED:
            del self._active[notice.key]
        self.show(self._active.values())
