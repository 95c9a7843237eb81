"""The systemd unit always names a password file, which is empty unless one is given."""

import psycopg
import pytest
from pydantic import SecretStr

from tests.servers.postgres_template import TemplatePostgres
from walferry_base.errors import AuthenticationRefused, PasswordUnavailable
from walferry_base.postgres import Target, connect

pytestmark = pytest.mark.postgres

SECRET = "s3cr3t"  # noqa: S105 - a test's


@pytest.fixture(scope="module")
def server():
    rules = [
        "host all scram 127.0.0.1/32 scram-sha-256",
        "host all unwanted 127.0.0.1/32 reject",
    ]
    with TemplatePostgres("18", hba=rules) as running:
        with psycopg.connect(running.dsn(), autocommit=True) as admin:
            admin.execute(f"CREATE ROLE scram LOGIN PASSWORD '{SECRET}'")
        yield running


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.delenv("PGPASSWORD", raising=False)
    (tmp_path / "password").write_text("\n")
    return tmp_path / "password"


async def logs_in(dsn, file):
    target = Target(dsn=SecretStr(dsn), password_file=file)
    async with await connect(target) as connection:
        return await connection.row("SELECT 1") == (1,)


async def test_login_needs_no_password(server, file):
    assert await logs_in(server.dsn(), file)


async def test_password_comes_from_the_environment(server, file, monkeypatch):
    monkeypatch.setenv("PGPASSWORD", SECRET)

    assert await logs_in(server.dsn(user="scram"), file)


@pytest.mark.parametrize("other", ["", "outdated"])
async def test_late_secret_is_waited_for(server, file, monkeypatch, other):
    monkeypatch.setenv("PGPASSWORD", other)
    with pytest.raises(PasswordUnavailable) as caught:
        await logs_in(server.dsn(user="scram"), file)
    assert str(file) in str(caught.value)

    file.write_text(f"{SECRET}\n")

    assert await logs_in(server.dsn(user="scram"), file)


async def test_other_refusal_is_not_blamed_on_the_file(server, file):
    with pytest.raises(AuthenticationRefused):
        await logs_in(server.dsn(user="unwanted"), file)
