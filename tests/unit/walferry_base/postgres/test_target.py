"""DSNs are parsed, described and scrubbed without revealing a secret."""

from urllib.parse import quote
lazy from pathlib import Path

import pytest
from pydantic import SecretStr

from walferry_base.errors import BadConnectionSettings
from walferry_base.postgres.target import Target, address, parse, scrub, secrets

PASSWORD = "s3cr3t-Ä/@:%"  # noqa: S105 - a test's


@pytest.mark.parametrize(
    ("dsn", "shown"),
    [
        ("postgresql://u:p@h:99/d", "h:99/d as u"),
        ("host=h dbname=d user=u password=p", "h:5432/d as u"),
        ("postgresql://u@h1,h2/d", "h1:5432,h2:5432/d as u"),
        ("postgresql://u@h1:1,h2:2/d", "h1:1,h2:2/d as u"),
        ("service=prod user=u dbname=d", "service prod:5432/d as u"),
        ("postgresql://u@/d", "local socket:5432/d as u"),
        ("hostaddr=10.0.0.1 user=u", "10.0.0.1:5432/u as u"),
        ("postgresql://u:p@ss@h/d", "an invalid DSN"),
    ],
)
def test_address_describes_target_without_secrets(
    dsn: str, shown: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("PGHOST", "PGUSER", "PGDATABASE", "PGPORT", "PGSERVICE"):
        monkeypatch.delenv(name, raising=False)

    assert address(Target(dsn=SecretStr(dsn))) == shown


def test_address_falls_back_to_libpq_variables(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("PGHOST", "db.example")
    monkeypatch.setenv("PGUSER", "ops")
    monkeypatch.setenv("PGPASSWORD", PASSWORD)

    assert address(Target()) == "db.example:5432/ops as ops"


def test_address_uses_the_dsns_service(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    services = tmp_path / "services"
    services.write_text("[prod]\nhost=db.example\nport=99\ndbname=shop\nuser=app\n")
    monkeypatch.setenv("PGSERVICEFILE", str(services))
    monkeypatch.setenv("PGUSER", "ops")

    assert address(Target(dsn=SecretStr("service=prod"))) == "db.example:99/shop as app"
    named = Target(dsn=SecretStr("service=prod dbname=till"))
    assert address(named) == "db.example:99/till as app"


@pytest.mark.parametrize(
    "dsn",
    [
        "postgresql://u:sec@ret@h/d",
        "postgresql://u:sec/ret@h/d",
        "postgresql://u:1/secret@h/d",
        "postgresql://u:%secret@h/d",
        "host=h password='secret",
        "host=h password=sec ret",
        "secret",
        "host=h port=secret",
    ],
)
def test_invalid_dsn_is_rejected_and_not_quoted(dsn: str) -> None:
    with pytest.raises(BadConnectionSettings) as caught:
        parse(SecretStr(dsn))

    said = f"{caught.value} {caught.value.hint}"
    assert "sec" not in said
    assert "ret" not in said.replace("seems", "")
    assert caught.value.hint
    assert caught.value.__context__ is None


@pytest.mark.parametrize(
    ("dsn", "named"),
    [
        ("host=h password=secret dbname=d TimeZone=Asia/Shanghai", "remove TimeZone"),
        ("host=h password=secret search_path=app", "remove search_path"),
        ("host=h password=my secret=1", "after its password"),
        ("Host=h;Port=5432;Database=d;Username=u;Password=secret", ".NET"),
        ("User ID=u; Password=secret; Server=h;", ".NET"),
        ("Password=secret;Host=h", ".NET"),
        ("host=h;Password=secret", ".NET"),
    ],
)
def test_dsn_of_another_driver_is_diagnosed(dsn: str, named: str) -> None:
    with pytest.raises(BadConnectionSettings) as caught:
        parse(SecretStr(dsn))

    said = f"{caught.value} {caught.value.hint}"
    assert named in said
    assert "secret" not in said


@pytest.mark.parametrize("dsn", ["host=h password=a;Port=1", "password=a;Port=1"])
def test_password_may_contain_semicolons(dsn: str) -> None:
    assert "a;Port=1" in parse(SecretStr(dsn)).values()


def test_dsn_in_quotation_marks_is_diagnosed() -> None:
    """Unlike a shell, ``docker --env-file`` keeps quotation marks in the value."""
    with pytest.raises(BadConnectionSettings, match="in quotation marks") as caught:
        parse(SecretStr('"postgresql://u:secret@h/d"'))

    assert "--env-file" in caught.value.hint
    assert "secret" not in str(caught.value) + caught.value.hint


def test_target_does_not_print_its_dsn() -> None:
    assert PASSWORD not in repr(Target(dsn=SecretStr(f"password='{PASSWORD}'")))


@pytest.mark.parametrize(
    "form",
    [
        PASSWORD,
        quote(PASSWORD, safe=""),
        quote(PASSWORD, safe="").lower(),
        quote(PASSWORD),
        "s3cr3t-\\u00c4/@:%",
    ],
)
def test_secret_is_scrubbed_in_every_form(form: str) -> None:
    hidden = secrets({"password": PASSWORD, "host": "h"})

    assert scrub(f"connection to\n h failed: {form}!", hidden) == (
        "connection to h failed: ***!"
    )


def test_quoted_forms_are_scrubbed() -> None:
    hidden = secrets({"password": "it's \\ a", "sslpassword": "other"})

    said = r"password='it\'s \\ a' 'it''s \ a' other"

    assert scrub(said, hidden) == "password='***' '***' ***"


def test_password_from_environment_is_scrubbed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("PGPASSWORD", PASSWORD)

    assert PASSWORD in secrets({})


@pytest.mark.parametrize(
    ("dsn", "unknown", "meant"),
    [
        ("host=h sslmod=require password=s3cr3t", "sslmod", "sslmode"),
        ("host=h password=s3cr3t sslmod = require", "sslmod", "sslmode"),
        ("host=h password='s3cr3t more' hots=x", "hots", "host"),
        ("postgresql://u:s3cr3t@h/d?sslmod=require", "sslmod", "sslmode"),
        ("postgres://u:s3cr3t@h?ssl=true&Sslmode=require", "Sslmode", "sslmode"),
        ("postgresql://u@h/d?pasword=s3cr3t&port=1", "pasword", "password"),
        ("postgresql://u:s3cr3t@h/d?pgbouncer=true", "pgbouncer", None),
        ("host=h schema=public", "schema", None),
    ],
)
def test_unknown_keyword_gets_a_suggestion_without_its_value(
    dsn: str, unknown: str, meant: str | None
) -> None:
    with pytest.raises(BadConnectionSettings) as caught:
        parse(SecretStr(dsn))

    said = f"{caught.value}; {caught.value.hint}"
    assert f"unknown keyword {unknown};" in said
    assert (f"did you mean {meant}?" in said) == (meant is not None)
    for value in ("s3cr3t", "require", "public", "true"):
        assert value not in said


@pytest.mark.parametrize(
    "dsn",
    ["host=h password=my own=s3cr3t", "postgresql://u:a/b?own=s3cr3t@h/d", "own"],
)
def test_password_fragment_is_not_reported_as_keyword(dsn: str) -> None:
    with pytest.raises(BadConnectionSettings) as caught:
        parse(SecretStr(dsn))

    assert "own" not in f"{caught.value} {caught.value.hint}"


@pytest.mark.parametrize("name", ["PGHOST", "PGDATABASE", "PGUSER"])
@pytest.mark.parametrize(
    "value", ["postgresql://u:s3cr3t@h/d", "host=h password=s3cr3t"]
)
def test_dsn_in_a_libpq_variable_is_rejected_and_not_shown(
    monkeypatch: pytest.MonkeyPatch, name: str, value: str
) -> None:
    monkeypatch.setenv(name, value)

    with pytest.raises(BadConnectionSettings, match=name) as caught:
        parse(SecretStr(""))

    assert "s3cr3t" not in f"{caught.value} {caught.value.hint} {address(Target())}"


def test_dsn_nested_in_an_option_is_rejected() -> None:
    with pytest.raises(BadConnectionSettings, match="dbname"):
        parse(SecretStr("host=h dbname=postgresql://u:s3cr3t@h/d"))
