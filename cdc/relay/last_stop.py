"""Describes why a session ended, for ``cdc status`` to show after the process exits."""

from __future__ import annotations

import os
import socket
import time
from typing import Final

from cdc.errors import CdcError
from cdc.position.record import LastStop
from cdc.relay.supervisor import kind_of
from slots.errors import SlotError, runbook
from slots.redaction import redacted
from slots.text import printable

_TEXT_LIMIT: Final = 1500
_SUMMARY_LIMIT: Final = 200


def stop_of(exc: Exception | None, term: int, signal: str = "") -> LastStop:
    """Describe the error that ended a term; None is a requested stop."""
    now_ms = time.time_ns() // 1_000_000
    if exc is None:
        facts = filter(None, [signal, socket.gethostname(), f"pid {os.getpid()}"])
        reason = printable(f"stopped on request ({', '.join(facts)})")
        return LastStop(term, now_ms, "requested", reason, "", "")
    # The text of an unknown error may hold a secret.
    reason, remedy = f"internal error: {type(exc).__name__}", "see the relay's log"
    section = CdcError.section
    if isinstance(exc, CdcError | SlotError):
        reason, section = str(exc), exc.section
        remedy = exc.hint if len(exc.hint) <= _TEXT_LIMIT else remedy
    reason, remedy = printable(redacted(reason)), printable(redacted(remedy))
    return LastStop(
        term, now_ms, kind_of(exc), reason[:_TEXT_LIMIT], remedy, runbook(section)
    )


def summarized(stop: LastStop | None) -> LastStop | None:
    """Shorten a past stop, which is stored again with every position."""
    return stop and stop._replace(
        reason=stop.reason[:_SUMMARY_LIMIT], remedy="", runbook=""
    )
