"""libpq's connection failures are translated into our errors."""

import pytest

from walferry_base import errors
from walferry_base.postgres.connect_errors import refusal

AT = 'connection failed: connection to server at "h" (10.0.0.1), port 5432 failed: '


def judged(text: str, *codes: str, replication: bool = False) -> errors.PostgresError:
    return refusal(
        "h:1/d as u", text, replication=replication, codes=lambda: list(codes)
    )


@pytest.mark.parametrize(
    ("said", "expected"),
    [
        ("Connection refused Is the server running on it?", "ServerUnavailable"),
        ("timeout expired", "ServerUnavailable"),
        ("server closed the connection unexpectedly", "ServerUnavailable"),
        ("session is read-only", "ServerUnavailable"),
        ("server is in hot standby mode", "ServerUnavailable"),
        ("fe_sendauth: no password supplied", "AuthenticationRefused"),
        ("SSL error: certificate verify failed", "AuthenticationRefused"),
        (
            'server certificate for "a" does not match host name "b"',
            "AuthenticationRefused",
        ),
        ('root certificate file "/x" does not exist', "BadConnectionSettings"),
        (
            'private key file "/x" has group or world access; it must',
            "BadConnectionSettings",
        ),
        ('could not read root certificate file "/x"', "BadConnectionSettings"),
        ("server does not support SSL, but SSL was required", "BadConnectionSettings"),
        ('definition of service "s" not found', "BadConnectionSettings"),
        ('invalid sslmode value: "banana"', "BadConnectionSettings"),
        ("FATAL: unsupported startup parameter: options", "ServerRefused"),
    ],
)
def test_libpq_errors_are_classified_by_message(said: str, expected: str) -> None:
    error = judged(AT + said)

    assert type(error).__name__ == expected
    assert str(error).startswith("h:1/d as u: ")
    assert "connection to server" not in str(error)
    assert "FATAL" not in str(error)


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("28P01", errors.AuthenticationRefused),
        ("28000", errors.AuthenticationRefused),
        ("3D000", errors.DatabaseMissing),
        ("42501", errors.PermissionDenied),
        ("42704", errors.BadConnectionSettings),
        ("22023", errors.BadConnectionSettings),
        ("08P01", errors.ServerRefused),
        ("53300", errors.ServerUnavailable),
        ("57P03", errors.ServerUnavailable),
        ("58030", errors.ServerUnavailable),
        ("XX000", errors.ServerUnavailable),
    ],
)
def test_server_errors_are_classified_by_sqlstate_in_any_language(
    code: str, expected: type[errors.PostgresError]
) -> None:
    error = judged(AT + "ВАЖНО: чтото", code)

    assert type(error) is expected
    assert error.sqlstate == code


def test_missing_replication_privilege_gets_the_sql_to_grant_it() -> None:
    hint = judged(AT + "nein", "42501", replication=True).hint
    assert hint.startswith('ALTER ROLE "u" REPLICATION; (')
    assert "GRANT CONNECT" in judged(AT + "nein", "42501").hint


@pytest.mark.parametrize("codes", [[], ["00000"]])
def test_unrecognized_error_is_retryable(codes: list[str]) -> None:
    assert judged(AT + "ВАЖНО: чтото", *codes).retryable


def test_duplicate_message_is_shown_once() -> None:
    error = judged(
        AT + "FATAL: no such thing " + AT.removeprefix("x") + "no such thing"
    )

    assert str(error) == "h:1/d as u: no such thing"


def test_pooler_is_recognized_and_gets_a_remedy() -> None:
    error = judged("FATAL: unsupported startup parameter: options")

    assert "pooler" in error.hint
    assert "CDC_POSTGRES__DSN" in error.hint


def several(*said: str) -> str:
    listed = " ".join(
        f"- host: 'h{number}', port: '1', hostaddr: 'x': {AT}{text}"
        for number, text in enumerate(said)
    )
    return f"last Multiple connection attempts failed. All failures were: {listed}"


def test_error_is_retryable_if_the_error_of_any_host_is_retryable() -> None:
    error = judged(
        several("FATAL: no pg_hba.conf entry", "Connection refused"), "28000"
    )

    assert type(error) is errors.ServerUnavailable
    assert "h0:1: no pg_hba.conf entry; h1:1: Connection refused" in str(error)


def test_first_error_wins_if_all_hosts_refuse() -> None:
    error = judged(
        several('FATAL: database "d" does not exist', "FATAL: other"), "3D000", "28000"
    )

    assert type(error) is errors.DatabaseMissing


def test_refused_login_gives_the_remedy_although_another_host_is_down() -> None:
    text = (
        "failed - host: 'a', port: '1', hostaddr: '': password authentication failed"
        " - host: 'b', port: '1', hostaddr: '': Connection refused"
    )

    error = refusal("a,b as relay", text, replication=False, codes=list)

    assert error.retryable
    assert error.hint == errors.AuthenticationRefused.hint


def test_refused_password_without_a_sqlstate_gets_the_advice_for_a_login() -> None:
    error = judged(AT + 'FATAL: password authentication failed for user "u"')

    assert error.hint == errors.AuthenticationRefused.hint
