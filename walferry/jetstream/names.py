"""Checks subjects, and the names of streams and consumers. Does no I/O.

Each check returns what is wrong, as the end of a sentence, or None.
"""

from typing import Final

MAX_SUBJECT_BYTES: Final = 1024
"""A subject shares a line of the protocol, which has 4 KiB, with other fields."""
MAX_NAME_BYTES: Final = 255

_RESERVED: Final = ("$", "_INBOX.", "_R_.", "_GR_.")
"""The server's API, and the subjects on which clients and gateways await replies."""


def check_subject(subject: str) -> str | None:
    """Check a subject that an event is published to."""
    if "*" in subject or ">" in subject:
        return "must not contain * or >, which are wildcards in NATS"
    return check_filter(subject)


def check_filter(subject: str) -> str | None:
    """Check a subject that may have the wildcards ``*`` and ``>``."""
    if wrong := _check_text(subject, MAX_SUBJECT_BYTES):
        return wrong
    if subject.startswith(_RESERVED):
        return f"must not begin with {' or '.join(_RESERVED)}, which NATS reserves"
    tokens = subject.split(".")
    if not all(tokens):
        return "must not begin or end with a dot, or have two in a row"
    is_mixed = any(len(one) > 1 and ("*" in one or ">" in one) for one in tokens)
    if is_mixed or ">" in tokens[:-1]:
        return "may have * only as a whole token, and > only as the last token"
    return None


def check_name(name: str) -> str | None:
    """Check the name of a stream or consumer."""
    if any(character in name for character in ".*>/\\"):
        return "must not contain any of . * > / \\"
    return _check_text(name, MAX_NAME_BYTES)


def covers(pattern: str, subject: str) -> bool:
    """Return whether ``pattern`` matches ``subject``, or all that a filter matches."""
    wanted, tokens = pattern.split("."), subject.split(".")
    for own, other in zip(wanted, tokens, strict=False):
        if own == ">":
            return True
        if other == ">" or own not in ("*", other):
            return False
    return len(wanted) == len(tokens)


def _check_text(text: str, max_bytes: int) -> str | None:
    if " " in text or not text.isprintable():
        return "must not contain whitespace or control characters"
    if not 0 < len(text.encode()) <= max_bytes:
        return f"must have 1 to {max_bytes} bytes"
    return None
