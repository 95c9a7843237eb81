"""A local Postgres is ready once started, and gone once closed."""

import os
import shutil
import socket
import tempfile
from pathlib import Path
from typing import Any
lazy from collections.abc import Callable

import psycopg
import pytest

from cdc.errors import RequirementMissing
from cdc.local import LocalPostgres
from cdc.local.os_user import unprivileged
from cdc.local.ports import is_listening
from cdc.local.postgres_binaries import _from_wheel, _reachable
from cdc.local.processes import run
from tests.servers.certificates import make_certificate
from tests.servers.postgres_copies import cold_copy, copy_slot, promote, standby_of
from tests.servers.postgres_template import TemplatePostgres
from tests.waiting import eventually

pytestmark = pytest.mark.postgres


def ask(server: LocalPostgres, query: str, dsn: str = "") -> Any:
    with psycopg.connect(dsn or server.dsn(), autocommit=True) as connection:
        cursor = connection.execute(query.encode())
        return cursor.fetchone()[0] if cursor.description else None  # type: ignore[index]


@pytest.mark.parametrize("major", ["15", "18"])
def test_closed_server_leaves_nothing_behind(major: str) -> None:
    with LocalPostgres(major) as server:
        pid = int((server.data_dir / "postmaster.pid").read_text().split()[0])
        assert ask(server, "SHOW wal_level") == "logical"
        assert ask(server, "SHOW server_version_num").startswith(major)
        assert server.server_version.startswith(f"{major}.")
    assert not server.folder.exists()
    assert not is_listening(server.port)
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)
    with socket.create_server(("127.0.0.1", server.port)):
        pass  # the port is free again


def test_server_listens_only_on_loopback(
    private_postgres: Callable[..., LocalPostgres],
) -> None:
    server = private_postgres("18")
    with pytest.raises(ConnectionRefusedError):
        # A server that listened on all addresses would accept this connection.
        socket.create_connection(("127.0.0.2", server.port), timeout=1)


@pytest.mark.parametrize("major", ["15", "18"])
def test_commits_survive_every_stop_mode(
    private_postgres: Callable[..., LocalPostgres], major: str
) -> None:
    server = private_postgres(major)
    address = server.dsn()
    ask(server, "CREATE TABLE kept (n int)")
    for count, stop in enumerate(
        [
            lambda: server.stop("smart"),
            lambda: server.stop("fast"),
            lambda: server.stop("immediate"),
            server.kill,
        ]
    ):
        ask(server, "INSERT INTO kept VALUES (1)")
        stop()
        assert not is_listening(server.port)
        server.start()
        assert server.dsn() == address
        assert ask(server, "SELECT count(*) FROM kept") == count + 1


def test_killed_server_leaves_no_shared_memory_after_close() -> None:
    def segments() -> set[str]:
        lines = Path("/proc/sysvipc/shm").read_text().splitlines()
        return {line.split()[1] for line in lines}

    with LocalPostgres("18") as server:
        line = (server.data_dir / "postmaster.pid").read_text().splitlines()[6]
        # The key is the data directory's inode, which another server may get next.
        _key, segment_id = line.split()
        assert segment_id in segments()
        server.kill()
    assert segment_id not in segments()


@pytest.mark.parametrize(
    ("major", "plugin"), [("15", "wal2json"), ("15", "pgoutput"), ("18", "pgoutput")]
)
def test_relay_output_plugins_are_allowed(
    postgres_servers: Any, major: str, plugin: str
) -> None:
    server = postgres_servers[major]
    made = f"pg_create_logical_replication_slot('allowed_{plugin}', '{plugin}', true)"
    assert ask(server, f"SELECT ({made}).slot_name") == f"allowed_{plugin}"


@pytest.mark.matrix
@pytest.mark.parametrize("major", ["14", "16", "17", "19"])
def test_other_versions_run(postgres_servers: Any, major: str) -> None:
    version = ask(postgres_servers[major], "SHOW server_version_num")
    assert int(version) // 10_000 == int(major)


def test_encoding_and_segment_size_are_configurable(
    private_postgres: Callable[..., LocalPostgres],
) -> None:
    server = private_postgres("18", encoding="LATIN1", wal_segment_mb=1)
    assert ask(server, "SHOW server_encoding") == "LATIN1"
    assert ask(server, "SHOW wal_segment_size") == "1MB"


async def test_settings_can_change_at_runtime(
    private_postgres: Callable[..., LocalPostgres],
) -> None:
    server = private_postgres("15", settings={"wal_keep_size": "8MB"})
    assert ask(server, "SHOW wal_keep_size") == "8MB"

    server.set(output_plugin_libraries="pgoutput", wal_keep_size="16MB")
    server.reload()

    await eventually(lambda: ask(server, "SHOW wal_keep_size") == "16MB")
    assert ask(server, "SHOW output_plugin_libraries") == "pgoutput"


def test_invalid_setting_is_reported_with_the_servers_message() -> None:
    with (
        pytest.raises(RequirementMissing, match="unrecognized configuration parameter"),
        LocalPostgres("18", settings={"no_such_setting": "1"}),
    ):
        pass


def test_hba_rules_can_require_password_and_tls(
    private_postgres: Callable[..., LocalPostgres], tmp_path: Path
) -> None:
    server = private_postgres(
        "15",
        hba=[
            "hostssl all relay 127.0.0.1/32 scram-sha-256",
            "hostnossl all relay 127.0.0.1/32 reject",
        ],
    )
    ask(server, "CREATE ROLE relay LOGIN PASSWORD 'sesame'")
    certificate = make_certificate(tmp_path)
    server.set(
        ssl="on",
        ssl_cert_file=str(server.put("server.crt", certificate.chain)),
        ssl_key_file=str(server.put("server.key", certificate.key)),
    )
    server.restart()
    verified = f"?sslmode=verify-full&sslrootcert={certificate.ca_file}"
    relay = server.dsn(user="relay")

    assert ask(server, "SELECT current_user", f"{relay}{verified}&password=sesame")
    with pytest.raises(psycopg.OperationalError, match="authentication failed"):
        ask(server, "SELECT 1", f"{relay}{verified}&password=wrong")
    with pytest.raises(psycopg.OperationalError, match="rejects connection"):
        ask(server, "SELECT 1", f"{relay}?sslmode=disable&password=sesame")


async def test_standby_replicates_and_can_be_promoted(
    private_postgres: Callable[..., LocalPostgres],
) -> None:
    primary = private_postgres("18")
    ask(primary, "SELECT pg_create_logical_replication_slot('ours', 'pgoutput')")
    with standby_of(primary) as standby:
        ask(primary, "CREATE TABLE t AS SELECT 1")
        await eventually(lambda: ask(standby, "SELECT to_regclass('t') IS NOT NULL"))
        assert ask(standby, "SELECT pg_is_in_recovery()")
        primary.kill()

        promote(standby)

        assert not ask(standby, "SELECT pg_is_in_recovery()")
        assert ask(standby, "SELECT count(*) FROM pg_replication_slots") == 0
    assert not standby.folder.exists()


def test_cold_copy_keeps_cluster_identity_and_slots(
    private_postgres: Callable[..., LocalPostgres],
) -> None:
    server = private_postgres("15")
    ask(server, "SELECT pg_create_logical_replication_slot('ours', 'wal2json')")
    identifier = "SELECT system_identifier FROM pg_control_system()"
    original = ask(server, identifier)
    with pytest.raises(RuntimeError, match="stopped server"):
        cold_copy(server)
    server.stop()
    with cold_copy(server) as copy:
        assert ask(copy, identifier) == original
        assert ask(copy, "SELECT slot_name FROM pg_replication_slots") == "ours"


@pytest.mark.parametrize(
    "major",
    [
        "15",
        "18",
        *(pytest.param(v, marks=pytest.mark.matrix) for v in ("14", "16", "17", "19")),
    ],
)
def test_servers_from_one_template_are_distinct_clusters(major: str) -> None:
    identifier = "SELECT system_identifier FROM pg_control_system()"
    with TemplatePostgres(major) as one, TemplatePostgres(major) as other:
        assert ask(one, identifier) != ask(other, identifier)
        one.kill()
        one.start()  # recovery checks the identifier in WAL from before and after
        assert ask(one, "SELECT 1") == 1


def test_slot_can_be_copied_to_a_stopped_standby(
    private_postgres: Callable[..., LocalPostgres],
) -> None:
    primary = private_postgres("15")
    ask(primary, "SELECT pg_create_logical_replication_slot('ours', 'pgoutput')")
    slots = "SELECT slot_name || ' ' || confirmed_flush_lsn FROM pg_replication_slots"
    made = ask(primary, slots)
    with standby_of(primary) as standby:
        with pytest.raises(RuntimeError, match="running server"):
            copy_slot("ours", source=primary, target=standby)
        standby.stop()
        copy_slot("ours", source=primary, target=standby)
        standby.start()
        assert ask(standby, slots) == made


def test_inaccessible_binaries_are_copied_to_the_cache(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Under root, servers run as a user who cannot enter a virtualenv in /root."""
    account = unprivileged()
    with (
        tempfile.TemporaryDirectory() as closed,
        tempfile.TemporaryDirectory() as cache,
    ):
        Path(cache).chmod(0o755)
        monkeypatch.setenv("WALFERRY_CACHE", cache)
        package = _from_wheel().parent
        shutil.copytree(package, Path(closed) / package.name, symlinks=True)

        programs = _reachable(Path(closed) / package.name / "pginstall", "18", account)

        printed = run([str(programs / "pg_ctl"), "--version"], account=account)
        assert printed.startswith("pg_ctl (PostgreSQL) 18")
        is_copied = programs.is_relative_to(cache)
        assert is_copied == (account.uid is not None)


def test_libpq_variables_do_not_reach_the_server(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("PGDATA", "/nowhere")
    monkeypatch.setenv("PGPORT", "1")
    monkeypatch.setenv("PGOPTIONS", "-c no_such_setting=1")
    with LocalPostgres("18") as server:
        monkeypatch.delenv("PGOPTIONS")
        assert ask(server, "SHOW port") == str(server.port)
