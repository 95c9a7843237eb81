"""Debian's PgBouncer in transaction mode, otherwise with its default settings."""

from __future__ import annotations

import asyncio
import shutil
import tempfile
from contextlib import asynccontextmanager
from pathlib import Path

from psycopg.conninfo import conninfo_to_dict, make_conninfo

from cdc.local import PortLease
from cdc.local.os_user import unprivileged
from cdc.local.ports import LOOPBACK, is_listening
from tests.optional import require
from tests.waiting import eventually

CONFIG = """
[databases]
* = host={host} port={port}
[pgbouncer]
listen_addr = {loopback}
listen_port = {listen_port}
unix_socket_dir =
auth_type = trust
auth_file = {folder}/users.txt
admin_users = {user}
pool_mode = transaction
server_round_robin = 1
"""


@asynccontextmanager
async def pgbouncer(dsn):
    """Yield the DSN that reaches the same database and role through the pooler."""
    program = shutil.which("pgbouncer") or shutil.which("/usr/sbin/pgbouncer")
    require("PgBouncer", program)
    parts, account = conninfo_to_dict(dsn), unprivileged()
    with tempfile.TemporaryDirectory() as name, PortLease() as lease:
        folder = account.owns(Path(name))
        (folder / "users.txt").write_text(
            f'"{parts["user"]}" "{parts.get("password", "")}"\n'
        )
        config = folder / "pgbouncer.ini"
        config.write_text(
            CONFIG.format(
                loopback=LOOPBACK, listen_port=lease.port, folder=folder, **parts
            )
        )
        process = await asyncio.create_subprocess_exec(
            program, "-q", config, user=account.uid, group=account.gid
        )
        try:
            await eventually(lambda: is_listening(lease.port), what="PgBouncer listens")
            yield make_conninfo(dsn, host=LOOPBACK, port=lease.port)
        finally:
            process.kill()
            await process.wait()
