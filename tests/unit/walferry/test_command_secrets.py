"""No part of a password reaches the output of ``walferry``, which cron mails."""

import pytest

from walferry import __main__ as program

# Nothing listens there, and a directory needs no name lookup.
PLACE = "/shop?host=/nowhere"
DSNS = [
    f"postgis://app:Tr0ub4dor@{PLACE}",
    f'"postgresql://app:Tr0ub4dor@{PLACE}"',
    f"postgresql://app:Tr0ub4dor%zebra@{PLACE}",
    f"postgresql://app:Tr0ub4dor zebra@{PLACE}",
    "postgresql://app:Tr0ub4dor@[zebra@/shop",
    "postgresql://:Tr0ub4dor/zebra@/shop?host=/nowhere",
    "postgresql:///shop?host=/nowhere&password=Tr0ub4dor%zebra",
    "postgresql:///shop?host=/nowhere&password=Tr0ub4dor&zebra",
    "app:Tr0ub4dor@/shop",
    "host=/nowhere password=Tr0ub4dor zebra user=app",
    "host=/nowhere password='Tr0ub4dor'zebra' user=app",
]


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "asyncpg"])
@pytest.mark.parametrize("dsn", DSNS)
def test_driver_s_error_is_masked(driver, dsn, monkeypatch, capsys):
    monkeypatch.setattr(
        "walferry.cli.database.find_spec", lambda name: name == driver or None
    )
    monkeypatch.setenv("PGHOST", "/nowhere")

    assert program.main(["inbox", "parked", "--dsn", dsn]) == 1

    shown = "".join(capsys.readouterr()).lower()
    assert shown.startswith("error: ")
    assert "tr0ub4dor" not in shown
    assert "zebra" not in shown


@pytest.mark.parametrize("before", [["inbox", "parked"], ["inbox", "--dsn"], []])
def test_misplaced_url_is_masked(before, capsys):
    with pytest.raises(SystemExit):
        program.main([*before, "postgresql://app:Tr0ub4dor@db/shop"])

    assert "postgresql://app:***@db/shop" in capsys.readouterr().err


def test_error_without_the_password_is_unchanged(capsys):
    program.main(["inbox", "parked", "--dsn", f"postgresql://app:Tr0ub4dor@{PLACE}"])

    shown = capsys.readouterr().err
    assert "/nowhere" in shown
    assert "***" not in shown
