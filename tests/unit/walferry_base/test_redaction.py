"""Output contains no secrets, whether or not they are known in advance."""

import pytest
lazy from psycopg.pq import Conninfo

from walferry_base.redaction import SECRET_OPTIONS, forms_of, print_exception, redacted


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("at postgresql://u:s3cr3t@h:1/d now", "at postgresql://u:***@h:1/d now"),
        ("kafka://u:s3/cr@3t@h:1", "kafka://u:***@h:1"),
        ("http://:s3cr3t@h", "http://:***@h"),
        ("amqp://user:password@host:1 or", "amqp://user:password@host:1 or"),
        ("amqp://user:password@db:1", "amqp://user:***@db:1"),
        ("amqp://user:password@host:1@db", "amqp://user:***@db"),
        ("host=h password=s3cr3t port=1", "host=h password=*** port=1"),
        (r"password = 's3 \' cr3t' port=1", "password = '***' port=1"),
        (r"password=s3\ cr3t port=1", "password=*** port=1"),
        (
            "postgresql://h/d?password=s3cr3t&port=1",
            "postgresql://h/d?password=***&port=1",
        ),
        ("scram_client_key=s3cr3t", "scram_client_key=***"),
        ("http://h:8080/a, postgresql://u@h/d", "http://h:8080/a, postgresql://u@h/d"),
    ],
)
def test_unknown_secret_is_masked_by_context(text: str, shown: str) -> None:
    assert redacted(text) == shown


def test_known_secret_is_masked_in_every_form() -> None:
    forms = forms_of(["it's a/b", "", "\udcff"])

    assert "" not in forms
    assert redacted(r"it's a/b it\'s a/b it''s a/b IT%27S%20A%2FB", forms) == (
        "*** *** *** ***"
    )


def test_secret_options_include_all_that_libpq_marks() -> None:
    marked = {
        one.keyword.decode() for one in Conninfo.get_defaults() if one.dispchar == b"*"
    }
    assert marked <= SECRET_OPTIONS


def test_traceback_is_printed_without_secrets(
    capsys: pytest.CaptureFixture[str],
) -> None:
    exc = ValueError("postgresql://u:s3cr3t@h/d")

    print_exception(ValueError, exc, None)

    assert capsys.readouterr().err == "ValueError: postgresql://u:***@h/d\n"
