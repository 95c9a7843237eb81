"""Debian's PgBouncer, by default in transaction mode."""

import asyncio
import shutil
import tempfile
from contextlib import asynccontextmanager, closing, suppress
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

IGNORING_OPTIONS = {"ignore_startup_parameters": "extra_float_digits,options"}
"""As CloudNativePG configures it. By default, PgBouncer refuses such a client."""


@asynccontextmanager
async def pgbouncer(dsn, **settings):
    """Yield the DSN that reaches the same database and role through the pooler.

    ``settings`` are added to its configuration file.
    """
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
            + "".join(f"{name} = {value}\n" for name, value in settings.items())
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


@asynccontextmanager
async def passing_replication(pooled, direct):
    """Yield a DSN that leads to ``pooled``, or to ``direct`` for replication.

    PgBouncer does this from 1.23 on, which is newer than Debian 12's.
    """
    tasks = set()

    async def copy(reader, writer):
        with closing(writer), suppress(OSError):
            while data := await reader.read(65536):
                writer.write(data)
                await writer.drain()

    async def route(reader, writer):
        with closing(writer), suppress(OSError, asyncio.IncompleteReadError):
            start = await reader.readexactly(4)
            start += await reader.readexactly(int.from_bytes(start) - 4)
            parts = conninfo_to_dict(direct if b"\0replication\0" in start else pooled)
            answers, server = await asyncio.open_connection(
                parts["host"], parts["port"]
            )
            server.write(start)
            await asyncio.gather(copy(reader, server), copy(answers, writer))

    def accept(reader, writer):
        tasks.add(asyncio.create_task(route(reader, writer)))

    async with await asyncio.start_server(accept, LOOPBACK, 0) as router:
        port = router.sockets[0].getsockname()[1]
        try:
            yield make_conninfo(
                pooled, port=port, sslmode="disable", gssencmode="disable"
            )
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
