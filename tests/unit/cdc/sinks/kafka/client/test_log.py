import logging

lazy import pytest

from cdc.sinks.kafka.client.library_log import REPEAT_S, install_log_filter, is_logged


def record(
    text: str, *, at_s: float, level: int = logging.WARNING
) -> logging.LogRecord:
    made = logging.LogRecord("aiokafka", level, "", 0, text, ("x",), None)
    made.created = at_s
    return made


def test_repeated_message_is_logged_every_half_minute() -> None:
    assert is_logged(record("gone %s", at_s=0))
    assert not is_logged(record("gone %s", at_s=REPEAT_S - 1))
    assert is_logged(record("other %s", at_s=REPEAT_S - 1))
    assert is_logged(record("gone %s", at_s=REPEAT_S))


def test_requests_are_not_logged_even_at_debug_level(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """They contain payloads and passwords."""
    install_log_filter()
    caplog.set_level(logging.DEBUG)

    for name in ("aiokafka", "aiokafka.conn", "aiokafka.producer.producer"):
        logging.getLogger(name).debug("Request: %s", "s3cr3t")

    assert "s3cr3t" not in caplog.text
