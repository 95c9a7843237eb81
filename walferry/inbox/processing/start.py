"""Recognizes the events from before an inbox's ``since``.

The time is a constant of the program, and is stored nowhere, so no crash, restore or
prune can move it. Skipping an event cannot be undone, so one in doubt counts as new.
"""

import logging
import re
from dataclasses import dataclass
from typing import Final, Self

from walferry.errors import UsageError
from walferry.inbox.message import KafkaRecord, Message
from walferry.inbox.processing.failures import ParkedMessage
from walferry.inbox.timings import unix_time
lazy from walferry.inbox.status import Totals

_MS: Final = 1000
_SKIPS: Final = "consumer %r skips the events from before its since=, such as %r"
_UNDATED: Final = (
    "consumer %r takes events without a time for newer than its since=, such as %r. A"
    " replayed event has a time if the outbox has a column created_at"
)

_log: Final = logging.getLogger("walferry.inbox")


@dataclass(frozen=True, slots=True)
class Start:
    """The Unix time from which a consumer applies events."""

    at_s: float
    consumer: str
    totals: Totals

    @classmethod
    def parse(cls, since: object, consumer: str, totals: Totals) -> Self:
        """Refuse an object, and a fraction of a second: they come from a clock."""
        is_typed = isinstance(since, str) and not re.search("[.,]", since)
        if not is_typed or (at_s := unix_time(str(since).strip())) is None:
            raise UsageError(
                "since must be text with a fixed time and its zone, in whole seconds,"
                f' such as "2027-01-31T12:00Z", not {since!r}. Never compute it from'
                " the clock, or each restart would skip the events that are waiting"
            )
        return cls(at_s, consumer, totals)

    def skips(self, message: Message) -> bool:
        """Return whether an event is too old. One that is already stored never is."""
        if isinstance(message, ParkedMessage):
            return False
        time = message.header("cdc.committed") or message.header("cdc.created")
        if (time_s := unix_time(time)) is not None:
            is_old = time_s < self.at_s
        elif not (is_old := self._is_old_record(message)):
            self._warn_once(_UNDATED, message)
        if is_old:
            self._warn_once(_SKIPS, message)
        return is_old

    def _is_old_record(self, message: Message) -> bool:
        """Return whether Kafka's timestamp is old; a new one may be a replay's."""
        record_ms = message.timestamp_ms if isinstance(message, KafkaRecord) else 0
        return 0 < record_ms < self.at_s * _MS

    def _warn_once(self, text: str, message: Message) -> None:
        if self.totals.is_first(text):
            _log.warning(text, self.consumer, message.id or message.place)
