"""Keeps secrets and repetition out of aiokafka's own log."""

import logging
from typing import Final

REPEAT_S: Final = 30.0

_LOGGERS: Final = (
    "aiokafka",
    "aiokafka.admin.client",
    "aiokafka.cluster",
    "aiokafka.conn",
    "aiokafka.producer.producer",
    "aiokafka.producer.sender",
)


_logged_at: dict[tuple[str, str], float] = {}


def is_logged(record: logging.LogRecord) -> bool:
    """Tell whether a message of the client library's own log is let through.

    Its debug messages hold requests whole, payloads and passwords included, so they are
    dropped whatever the level says. Its warnings repeat ten times a second while a
    broker is away; each is let through every half minute, and we report the failure.
    """
    if record.levelno < logging.INFO:
        return False
    # The text before its arguments are filled in: the library has a few dozen.
    what = (record.name, str(record.msg))
    logged_at = _logged_at.get(what)
    if logged_at is not None and record.created - logged_at < REPEAT_S:
        return False
    _logged_at[what] = record.created
    return True


def quieten() -> None:
    """Install the filter; calling it again changes nothing."""
    for name in _LOGGERS:
        logging.getLogger(name).addFilter(is_logged)
