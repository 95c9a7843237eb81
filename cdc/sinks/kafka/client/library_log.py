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
    """Return whether to keep a record of aiokafka's log.

    Debug records contain whole requests, including payloads and passwords, so they are
    dropped at every log level. Warnings repeat ten times a second while a broker is
    down, so each is kept once per ``REPEAT_S``; the relay reports the failure itself.
    """
    if record.levelno < logging.INFO:
        return False
    # Keyed by format string, of which the library has only a few dozen.
    what = (record.name, str(record.msg))
    logged_at = _logged_at.get(what)
    if logged_at is not None and record.created - logged_at < REPEAT_S:
        return False
    _logged_at[what] = record.created
    return True


def install_log_filter() -> None:
    """Filter debug and repeated messages out of aiokafka's log; this is idempotent."""
    for name in _LOGGERS:
        logging.getLogger(name).addFilter(is_logged)
