"""Copies of a local Postgres server: a backup, a standby or a restored volume.

Each function that makes a copy returns a server that has not been started yet.
"""

import subprocess
from pathlib import Path
lazy from collections.abc import Sequence

from cdc.errors import RequirementMissing
from cdc.local import LocalPostgres
from cdc.local.ports import LOOPBACK
from cdc.local.processes import identity, run


def base_backup(server: LocalPostgres) -> LocalPostgres:
    """Copy a running server with pg_basebackup: the same cluster, without its slots."""
    program = Path(server._path("pg_basebackup"))
    if not program.exists():  # the npm packages contain only the server
        raise RequirementMissing(
            f"the programs of Postgres {server.version} lack pg_basebackup",
            hint="take 15 or 18 where a test needs a standby",
        )
    source = ["-h", LOOPBACK, "-p", str(server.port), "-U", "postgres"]
    options = ["-X", "stream", "-c", "fast", "--no-sync", "-D"]
    return _copied_by([str(program), *source, *options], server)


def cold_copy(server: LocalPostgres) -> LocalPostgres:
    """Copy a stopped server, replication slots included."""
    if server.is_running:
        raise RuntimeError("a cold copy is of a stopped server")
    return _copied_by(["cp", "-Rp", str(server.data_dir)], server)


def standby_of(primary: LocalPostgres, **settings: str) -> LocalPostgres:
    """Create a streaming standby of a running server, with extra settings."""
    copy = base_backup(primary)
    copy.put("standby.signal", "")
    # Slot synchronization (Postgres 17 and later) runs queries, so it needs a dbname.
    conninfo = f"host={LOOPBACK} port={primary.port} user=postgres dbname=postgres"
    copy.set(primary_conninfo=conninfo, **settings)
    return copy


def copy_slot(name: str, *, source: LocalPostgres, target: LocalPostgres) -> None:
    """Copy a slot's files to a stopped server, which loads the slot when it starts.

    High-availability tools do this for standbys before Postgres 17.
    """
    if target.is_running:
        raise RuntimeError("a running server does not see a slot put into its data")
    original = source.data_dir / "pg_replslot" / name
    command = ["cp", "-Rp", str(original), str(target.data_dir / "pg_replslot")]
    run(command, account=target._account)


def promote(standby: LocalPostgres) -> None:
    """Promote a standby, and wait until it is a primary."""
    argv = [standby._path("pg_ctl"), "promote", "-w", "-D", str(standby.data_dir)]
    run(argv, account=standby._account)


def dump(server: LocalPostgres, dsn: str) -> bytes:
    """Return the output of ``pg_dump`` for one of the server's databases."""
    command = [server._path("pg_dump"), dsn]
    return subprocess.run(command, check=True, capture_output=True, timeout=60).stdout


def restore(server: LocalPostgres, dsn: str, script: bytes) -> None:
    """Load a dump into one of the server's databases."""
    command = [server._path("psql"), "-q", dsn]
    subprocess.run(command, input=script, check=True, capture_output=True, timeout=60)


def _copied_by(command: Sequence[str], server: LocalPostgres) -> LocalPostgres:
    """Create a server from the data directory that this command writes."""
    copy = LocalPostgres(server.version, settings=server._settings, hba=server._hba)
    try:
        run([*command, str(copy.data_dir)], account=server._account)
        copy.set()
    except BaseException:
        copy.close()
        raise
    return copy


def upgrade(old: LocalPostgres, new: LocalPostgres) -> None:
    """Move all data into an empty cluster with pg_upgrade, and start that."""
    old.stop()
    new.stop()
    subprocess.run(
        [
            *(new._path("pg_upgrade"), "--no-sync", "--username=postgres"),
            f"--old-bindir={Path(old._path('postgres')).parent}",
            *(f"--old-datadir={old.data_dir}", f"--old-port={old.port}"),
            *(f"--new-datadir={new.data_dir}", f"--new-port={new.port}"),
        ],
        cwd=new.data_dir,
        check=True,
        timeout=120,
        **identity(new._account),
    )
    new.start()
