"""Connections to real servers: pinned settings, keepalives, passwords and errors."""

import asyncio
import socket
import sys
import traceback
from pathlib import Path
from typing import Any
from urllib.parse import quote
lazy from collections.abc import Awaitable, Callable, Iterator

import psycopg
import pytest
from pydantic import SecretStr

from tests.servers.postgres_template import TemplatePostgres
from tests.waiting import eventually
from walferry_base import errors
from walferry_base.postgres import PINNED_SETTINGS, Target, connect, translated
from walferry_base.postgres import target as password
from walferry_base.postgres.connecting import DEFAULT_TIMEOUTS, REPLICATION
lazy from cdc.local import LocalPostgres
lazy from tests.servers.postgres import Source

pytestmark = pytest.mark.postgres

PASSWORD = "s3cr3t-Ä/@:%"  # noqa: S105 - a test's
HOSTILE = {
    "client_min_messages": "error",
    "statement_timeout": "1",
    "lock_timeout": "1",
    "idle_in_transaction_session_timeout": "1",
    "bytea_output": "escape",
    "row_security": "on",
    "search_path": "hostile",
    "TimeZone": "Asia/Tokyo",
    "DateStyle": "German",
    "extra_float_digits": "0",
    "default_transaction_isolation": "serializable",
    "default_transaction_read_only": "on",
}


@pytest.fixture(scope="module", params=["15", "18"])
def server(request: pytest.FixtureRequest) -> Iterator[LocalPostgres]:
    """A server on which some roles need a password, and one is rejected."""
    rules = [
        f"host all {role} 127.0.0.1/32 {method}"
        for role, method in (("scram", "scram-sha-256"), ("unwanted", "reject"))
    ]
    with TemplatePostgres(request.param, hba=rules) as running:
        with psycopg.connect(running.dsn(), autocommit=True) as admin:
            for statement in (
                f"CREATE ROLE scram LOGIN PASSWORD '{PASSWORD}'",
                "CREATE ROLE unwanted LOGIN",
                "CREATE ROLE plain LOGIN",
                "CREATE ROLE hostile LOGIN REPLICATION",
                *(
                    f"ALTER ROLE hostile SET {name} = '{value}'"
                    for name, value in HOSTILE.items()
                ),
            ):
                admin.execute(statement.encode())
        yield running


def target(dsn: str, *, password_command: str | None = None, **options: Any) -> Target:
    if password_command is not None:
        options["password_command"] = SecretStr(password_command)
    return Target(dsn=SecretStr(dsn), **options)


async def settings_of(wanted: Target, *, replication: bool) -> dict[str, str]:
    async with await connect(wanted, replication=replication) as connection:
        return {
            name: (
                await (await connection.execute(f"SHOW {name}".encode())).fetchall()
            )[0][0]
            for name in (
                *PINNED_SETTINGS,
                *DEFAULT_TIMEOUTS,
                "client_encoding",
                "application_name",
            )
        }


@pytest.mark.parametrize("replication", [False, True])
async def test_required_session_settings_override_role_defaults(
    server: LocalPostgres, *, replication: bool
) -> None:
    found = await settings_of(
        target(server.dsn(user="hostile")), replication=replication
    )

    assert found == {
        **PINNED_SETTINGS,
        **(REPLICATION if replication else DEFAULT_TIMEOUTS),
        "DateStyle": found["DateStyle"],
        "client_encoding": "UTF8",
        "application_name": "walferry",
    }
    assert found["DateStyle"].startswith("ISO")


@pytest.mark.parametrize("replication", [False, True])
async def test_required_session_settings_override_libpq_variables(
    server: LocalPostgres, monkeypatch: pytest.MonkeyPatch, *, replication: bool
) -> None:
    """The server applies these variables after the DSN's options."""
    monkeypatch.setenv("PGTZ", "Asia/Tokyo")
    monkeypatch.setenv("PGDATESTYLE", "German")

    found = await settings_of(target(server.dsn()), replication=replication)

    assert found["TimeZone"] == "UTC"
    assert found["DateStyle"].startswith("ISO")


async def test_dsn_options_apply_unless_they_conflict_with_required_settings(
    server: LocalPostgres, monkeypatch: pytest.MonkeyPatch
) -> None:
    given = quote("-c work_mem=7MB -c statement_timeout=5")
    dsn = f"{server.dsn()}?options={given}&application_name=mine"

    async with await connect(target(dsn)) as connection:
        cursor = await connection.execute(
            "SELECT current_setting('work_mem'), current_setting('statement_timeout'),"
            " current_setting('application_name')"
        )
        assert await cursor.fetchone() == ("7MB", "30s", "mine")

    monkeypatch.setenv("PGOPTIONS", "-c work_mem=9MB")
    async with await connect(target(server.dsn())) as connection:
        assert await (await connection.execute("SHOW work_mem")).fetchone() == ("9MB",)


async def test_exceeded_limit_is_named_in_the_remedy(
    server: LocalPostgres,
) -> None:
    """Sorting a large table spills to disk. For slots, Postgres supplies the hint."""
    limits = quote("-c temp_file_limit=0 -c work_mem=64")
    sort = "SELECT count(*) FROM (SELECT FROM generate_series(1, 99999) n ORDER BY n) s"
    async with await connect(target(f"{server.dsn()}?options={limits}")) as connection:
        with pytest.raises(errors.ServerRefused, match="temp_file_limit") as refused:
            await connection.run(sort)

    assert refused.value.hint.startswith("raise that limit")


async def test_transaction_timeout_is_disabled_where_supported(
    server: LocalPostgres,
) -> None:
    with psycopg.connect(server.dsn(), autocommit=True) as admin:
        if admin.info.server_version < 170000:
            return
        admin.execute("ALTER ROLE hostile SET transaction_timeout = '9s'")

    for replication in (False, True):
        async with await connect(
            target(server.dsn(user="hostile")), replication=replication
        ) as connection:
            shown = await (
                await connection.execute("SHOW transaction_timeout")
            ).fetchall()
            assert shown == [("0",)]


async def test_replication_connection_is_a_walsender(server: LocalPostgres) -> None:
    async with await connect(target(server.dsn()), replication=True) as connection:
        rows = await (await connection.execute("IDENTIFY_SYSTEM")).fetchall()

    assert rows[0][3] == "postgres"


async def test_walsender_query_can_be_repeated_indefinitely(
    server: LocalPostgres,
) -> None:
    """A walsender has no prepared statements, and a lock holder polls it for long."""
    async with await connect(target(server.dsn()), replication=True) as connection:
        for _ in range(12):
            cursor = await connection.execute("SELECT 1")
            assert await cursor.fetchall() == [(1,)]


async def test_keepalive_is_set_on_the_socket(server: LocalPostgres) -> None:
    async with await connect(target(server.dsn())) as connection:
        line = socket.socket(fileno=connection.fileno())
        try:
            assert line.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == 1
            assert line.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 30
            assert line.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 60000
        finally:
            line.detach()


async def test_password_works_in_uri_and_key_value_dsn(
    server: LocalPostgres,
) -> None:
    uri = server.dsn(user="scram").replace("scram@", f"scram:{quote(PASSWORD, '')}@")
    pairs = f"host=127.0.0.1 port={server.port} user=scram dbname=postgres"

    for dsn in (uri, f"{pairs} password='{PASSWORD}'"):
        async with await connect(target(dsn)) as connection:
            assert connection.info.user == "scram"


async def test_password_file_is_read_for_each_connection(
    server: LocalPostgres, tmp_path: Path
) -> None:
    file = tmp_path / "password"
    wanted = target(server.dsn(user="scram"), password_file=file)

    file.write_text("old\n", encoding="utf-8")
    with pytest.raises(errors.AuthenticationRefused):
        await connect(wanted)
    file.write_text(f"{PASSWORD}\n", encoding="utf-8")
    await (await connect(wanted)).close()
    file.unlink()
    with pytest.raises(errors.BadConnectionSettings, match="No such file"):
        await connect(wanted)


async def test_password_command_runs_for_each_connection(
    server: LocalPostgres, tmp_path: Path
) -> None:
    file = tmp_path / "token"
    wanted = target(server.dsn(user="scram"), password_command=f"cat '{file}'")

    with pytest.raises(errors.BadConnectionSettings, match="exit code 1"):
        await connect(wanted)
    file.write_text(f"{PASSWORD}\n", encoding="utf-8")
    await (await connect(wanted)).close()
    file.write_text("\n", encoding="utf-8")
    with pytest.raises(errors.BadConnectionSettings, match="empty"):
        await connect(wanted)


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        ("/no/such/program s3cr3t", "No such file"),
        ("'s3cr3t", "badly quoted"),
        ("", "empty"),
        ("printf '\\377'", "not UTF-8"),
        ("printf 'a\\0b'", "NUL"),
    ],
)
async def test_failing_password_command_is_reported_without_its_output(
    server: LocalPostgres, command: str, reason: str
) -> None:
    with pytest.raises(errors.BadConnectionSettings, match=reason) as caught:
        await connect(target(server.dsn(), password_command=command))

    assert "s3cr3t" not in str(caught.value)


async def test_hung_password_command_is_killed_with_its_children(
    server: LocalPostgres, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(password, "COMMAND_LIMIT_S", 0.2)
    mark = tmp_path / "pid"
    script = f"sleep 300 & echo $! > {mark}; wait"

    with pytest.raises(errors.BadConnectionSettings, match="took over"):
        await connect(target(server.dsn(), password_command=f'sh -c "{script}"'))

    child = int(mark.read_text("utf-8"))
    await eventually(lambda: not _is_running(child), what="the child is gone")


def _is_running(pid: int) -> bool:
    try:
        state = (
            Path(f"/proc/{pid}/stat").read_text("utf-8").rpartition(")")[2].split()[0]
        )
    except OSError:
        return False
    return state != "Z"


REFUSALS = {
    "wrong password": ("scram", "postgres", "?password={wrong}", "Authentication"),
    "no password": ("scram", "postgres", "", "Authentication"),
    "turned away": ("unwanted", "postgres", "?password={wrong}", "Authentication"),
    "no such role": ("nobody", "postgres", "?password={wrong}", "Authentication"),
    "no such database": ("plain", "nowhere", "?password={wrong}", "DatabaseMissing"),
    "no TLS": (
        "plain",
        "postgres",
        "?sslmode=require&password={wrong}",
        "BadConnectionSettings",
    ),
    "no such service": (
        "plain",
        "postgres",
        "?service=none&password={wrong}",
        "BadConnectionSettings",
    ),
    "bad option": (
        "plain",
        "postgres",
        "?options=-c%20wal_level%3Dnone&password={wrong}",
        "BadConnectionSettings",
    ),
    "standby wanted": (
        "plain",
        "postgres",
        "?target_session_attrs=standby&password={wrong}",
        "ServerUnavailable",
    ),
}


@pytest.mark.parametrize("case", REFUSALS)
async def test_connect_error_names_target_and_reason_but_no_secret(
    server: LocalPostgres, case: str
) -> None:
    user, database, rest, expected = REFUSALS[case]
    wrong = quote("x" + PASSWORD, safe="")
    dsn = server.dsn(database, user) + rest.replace("{wrong}", wrong)

    with pytest.raises(errors.PostgresError) as caught:
        await connect(target(dsn), timeout_s=5)

    assert type(caught.value).__name__.startswith(expected)
    assert f"127.0.0.1:{server.port}/{database} as {user}: " in str(caught.value)
    assert caught.value.hint
    shown = "".join(traceback.format_exception(caught.value)) + repr(caught.value)
    assert "\n" not in str(caught.value)
    for form in (PASSWORD, quote(PASSWORD, safe=""), quote(PASSWORD)):
        assert form not in shown
    assert caught.value.__cause__ is None
    assert caught.value.__context__ is None


async def test_missing_replication_privilege_prints_the_sql_to_grant_it(
    server: LocalPostgres,
) -> None:
    with pytest.raises(errors.PermissionDenied) as caught:
        await connect(target(server.dsn(user="plain")), replication=True)

    assert "ALTER ROLE" in caught.value.hint
    assert "rds_replication" in caught.value.hint


async def test_server_error_is_not_mistaken_for_a_libpq_error(
    source_of: Callable[..., Awaitable[Source]],
) -> None:
    """A login trigger, an extension or a proxy can refuse with any message."""
    source = await source_of("18")
    await source.execute(
        "CREATE FUNCTION guard() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN"
        " IF pg_catalog.current_setting('application_name') = 'refused' THEN"
        "  RAISE EXCEPTION 'no logins while credentials rotate';"
        " END IF; END $$"
    )
    await source.execute("CREATE EVENT TRIGGER guard ON login EXECUTE FUNCTION guard()")

    with pytest.raises(errors.ServerUnavailable, match="no logins") as caught:
        await connect(target(source.dsn, application_name="refused"))

    assert caught.value.sqlstate == "P0001"


async def test_refused_connection_is_retryable() -> None:
    with pytest.raises(errors.ServerUnavailable) as caught:
        await connect(target("postgresql://u@127.0.0.1:1/d"), timeout_s=2)

    assert caught.value.retryable


async def test_unresponsive_server_times_out() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        port = silent.getsockname()[1]
        async with asyncio.timeout(20):
            with pytest.raises(errors.ServerUnavailable):
                await connect(target(f"postgresql://u@127.0.0.1:{port}/d"), timeout_s=2)


async def test_first_host_that_accepts_is_used(
    server: LocalPostgres,
) -> None:
    dsn = f"postgresql://postgres@127.0.0.1:1,127.0.0.1:{server.port}/postgres"

    async with await connect(target(dsn)) as connection:
        assert connection.info.port == server.port


@pytest.mark.parametrize(
    ("statement", "expected"),
    [
        ("SELECT pg_catalog.pg_terminate_backend(pid)", errors.ServerUnavailable),
        ("SELECT pg_catalog.pg_drop_replication_slot('none')", errors.SlotMissing),
        ("SELECT 1/0", errors.ServerRefused),
        ("CREATE ROLE x", errors.PermissionDenied),
    ],
)
async def test_statement_errors_are_translated(
    server: LocalPostgres, statement: str, expected: type[errors.PostgresError]
) -> None:
    with psycopg.connect(server.dsn(), autocommit=True) as admin:
        admin.execute("ALTER ROLE plain REPLICATION")
    async with await connect(target(server.dsn(user="plain"))) as connection:
        own = statement.replace("(pid)", f"({connection.info.backend_pid})")
        with pytest.raises(expected) as caught, translated():
            await connection.execute(own.encode())
    with psycopg.connect(server.dsn(), autocommit=True) as admin:
        admin.execute("ALTER ROLE plain NOREPLICATION")

    assert isinstance(caught.value.__cause__, psycopg.Error)
    assert caught.value.sqlstate


async def test_lost_connection_is_retryable(
    server: LocalPostgres, proxy: Callable[..., Any]
) -> None:
    between = await proxy("127.0.0.1", server.port)
    dsn = f"postgresql://postgres@127.0.0.1:{between.port}/postgres"
    connection = await connect(target(dsn))

    await between.cut()

    with pytest.raises(errors.ServerUnavailable, match="connection lost"), translated():
        await connection.execute("SELECT 1")
    await connection.close()
    assert sys.exc_info()[0] is None
