"""The reason that is stored with an oversized event. Does no I/O.

It ends with the sink's remedy, because only the sink knows which limit to raise, and
the alarm must name that limit after a restart too. The remedy also marks the reason as
one of size.
"""

from typing import Final

from cdc.errors import RecordRefused, RecordTooLarge

_TO_DELIVER: Final = "; to let it through, "


def stored_reason(error: RecordRefused, text: str = "") -> str:
    """Return the reason to store for a rejection, whose message ``text`` replaces."""
    text = text or str(error)
    return with_remedy(text, error.hint) if isinstance(error, RecordTooLarge) else text


def with_remedy(cause: str, remedy: str) -> str:
    """Return the reason to store for an oversized event."""
    return cause + _TO_DELIVER + remedy


def cause_and_remedy(reason: str) -> tuple[str, str]:
    """Split a stored reason. The remedy is empty unless the event was too large."""
    cause, _, remedy = reason.partition(_TO_DELIVER)
    return cause, remedy


def is_oversized(reason: str) -> bool:
    """Return whether a stored reason says that the event was too large."""
    return _TO_DELIVER in reason
