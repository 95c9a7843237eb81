"""The log's format, its filters, and the masking of secrets."""

import json
import logging
from typing import Any
lazy from collections.abc import Iterator

import pytest
import structlog
from pydantic import SecretStr

from cdc.app.logs import secrets_of, set_up_logs
from cdc.settings.models import LogSettings, Settings
from cdc.sinks.kafka.settings import SaslSettings
from cdc.sinks.rabbitmq.settings import RabbitmqSettings

RAW = "s3cr3t-Ä/@:%'\"\\"
PERCENT = "s3cr3t-%C3%84%2F%40%3A%25%27%22%5C"


@pytest.fixture(autouse=True)
def restored() -> Iterator[None]:
    """Restore the logging configuration after the test."""
    names = ("", "cdc", "slots", "aiokafka")
    levels = {name: logging.getLogger(name).level for name in names}
    handlers = logging.getLogger().handlers[:]
    yield
    logging.getLogger().handlers[:] = handlers
    for name, level in levels.items():
        logging.getLogger(name).setLevel(level)
    structlog.contextvars.clear_contextvars()
    structlog.reset_defaults()


def settings(dsn: str = "", **log: Any) -> Settings:
    plain = Settings.model_construct()
    return plain.model_copy(
        update={
            "log": LogSettings(**({"format": "json"} | log)),
            "postgres": plain.postgres.model_copy(update={"dsn": SecretStr(dsn)}),
            "kafka": plain.kafka.model_copy(
                update={"sasl": SaslSettings(password=SecretStr(RAW))}
            ),
        }
    )


def fail(reason: str) -> None:
    raise ValueError(reason)


def lines(capsys: pytest.CaptureFixture[str]) -> list[dict[str, Any]]:
    out, err = capsys.readouterr()
    assert out == ""
    return [json.loads(line) for line in err.splitlines()]


def test_json_line_has_relay_logger_and_time(
    capsys: pytest.CaptureFixture[str],
) -> None:
    set_up_logs(settings(), name="shop.walferry")

    structlog.get_logger("cdc.somewhere").info("happened", count=3)

    (line,) = lines(capsys)
    assert line.pop("timestamp").endswith("Z")
    assert line == {
        "event": "happened",
        "count": 3,
        "level": "info",
        "logger": "cdc.somewhere",
        "relay": "shop.walferry",
        "slot": "walferry",
    }


def test_console_format_prints_sentences(capsys: pytest.CaptureFixture[str]) -> None:
    set_up_logs(settings(format="console"), name="shop.walferry")

    structlog.get_logger("cdc.somewhere").warning("it_happened", count=3)
    structlog.get_logger("cdc.somewhere").info("state", state="stopped")

    (line,) = capsys.readouterr().err.splitlines()
    assert line.endswith(" warning: It happened (count 3)")


def test_events_below_the_level_are_dropped(
    capsys: pytest.CaptureFixture[str],
) -> None:
    set_up_logs(settings(level="warning"), name="x")
    ours = structlog.get_logger("cdc.somewhere")

    ours.info("quiet")
    ours.warning("loud")

    assert [line["event"] for line in lines(capsys)] == ["loud"]


def test_libraries_log_from_warning_level_up(
    capsys: pytest.CaptureFixture[str],
) -> None:
    set_up_logs(settings(level="debug"), name="x")
    library = logging.getLogger("somebody.else")

    library.info("chatter")
    library.warning("%s is wrong", "this")

    assert [line["event"] for line in lines(capsys)] == ["this is wrong"]


def test_command_with_output_on_stdout_logs_only_errors(
    capsys: pytest.CaptureFixture[str],
) -> None:
    set_up_logs(settings(level="info"), name="x", only_errors=True)

    structlog.get_logger("cdc.somewhere").warning("told on stdout")
    logging.getLogger("somebody.else").warning("told on stdout")
    structlog.get_logger("cdc.somewhere").error("ours")

    assert [line["event"] for line in lines(capsys)] == ["ours"]


@pytest.mark.parametrize("form", ["json", "console"])
@pytest.mark.parametrize("secret", [RAW, PERCENT, json.dumps(RAW)[1:-1]])
def test_secret_is_masked_anywhere_in_a_line(
    capsys: pytest.CaptureFixture[str], form: str, secret: str
) -> None:
    set_up_logs(settings(format=form), name="x")
    ours = structlog.get_logger("cdc.somewhere")

    ours.error("in_a_value", value=f"<{secret}>")
    ours.error("deep_inside", value={"a": [secret]})
    ours.error(f"in_the_event {secret}")
    logging.getLogger("somebody.else").error("in an argument: %s", secret)
    try:
        fail(secret)
    except ValueError as exc:
        ours.error("in_an_exception", exc_info=exc)
        logging.getLogger("somebody.else").exception("in another")

    err = capsys.readouterr().err
    assert "s3cr3t" not in err
    assert err.count("***") >= 6
    assert "ValueError" in err


def test_a_traceback_shows_no_local_variables(
    capsys: pytest.CaptureFixture[str],
) -> None:
    set_up_logs(settings(format="console"), name="x")
    credential = f"local-{len(__name__)}"

    try:
        fail("why")
    except ValueError as exc:
        structlog.get_logger("cdc.somewhere").error("failed", exc_info=exc)

    err = capsys.readouterr().err
    assert "ValueError: why" in err
    assert credential not in err


@pytest.mark.parametrize(
    "dsn",
    [
        "postgresql://app:pass-w%C3%B6rd@db/shop",
        "host=db user=app password='pass-wörd'",
    ],
)
def test_dsn_password_is_masked_in_every_form(dsn: str) -> None:
    known = secrets_of(settings(dsn))

    assert {"pass-wörd", "pass-w%C3%B6rd", "pass-w\\u00f6rd"} <= set(known)
    assert "app" not in known
    assert known == sorted(known, key=len, reverse=True)


def test_the_passwords_for_rabbitmq_are_secrets() -> None:
    def known(url: str) -> set[str]:
        rabbitmq = RabbitmqSettings(
            url=SecretStr(url), key_password=SecretStr("of-the-key")
        )
        return set(secrets_of(settings().model_copy(update={"rabbitmq": rabbitmq})))

    own = known("amqp://relay:pass-w%C3%B6rd@mq/shop")
    assert {"pass-wörd", "pass-w%C3%B6rd", "of-the-key"} <= own
    assert "guest" not in known("amqp://guest:guest@mq")


def test_unparsable_dsn_is_masked_entirely() -> None:
    assert "app pass-word" in secrets_of(settings("app pass-word"))
