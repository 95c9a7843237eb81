"""The shop's Postgres servers, and what their administrator does to them."""

import asyncio
import contextlib

import psycopg

from cdc.local import PortLease
from cdc.local.ports import LOOPBACK
from cdc.local.processes import run
from tests.servers import conda_forge
from tests.servers import postgres_copies as copies
from tests.servers.postgres_template import TemplatePostgres
from tests.servers.standby_pair import STANDBY_SLOT
from tests.waiting import eventually

PATIENCE_S = 90
NAME = "shop"
_SETTINGS = {
    "fsync": "off",
    "autovacuum_naptime": "3s",
    "max_slot_wal_keep_size": "50GB",
    "wal_keep_size": "128MB",  # for a demoted server, which has no physical slot
}
_PASSWORD_RULE = "host all relay 127.0.0.1/32 scram-sha-256"  # noqa: S105 - no secret
# The launcher's builds of these lack the programs that pg_upgrade calls.
_FROM_CONDA_FORGE = {"16": "16.14", "17": "17.10"}


class _Postgres(TemplatePostgres):
    def __init__(self, version):
        release = _FROM_CONDA_FORGE.get(version)
        super().__init__(
            "18" if release else version, settings=_SETTINGS, hba=[_PASSWORD_RULE]
        )
        if release:
            self.version = version
            self._programs = conda_forge.programs("postgresql", release)
            self._data._programs = self._programs


async def sql(dsn, *statements):
    """Commit each statement, and return the first column of the last one."""
    async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as session:
        for statement in statements:
            cursor = await session.execute(statement)
        return [row[0] for row in await cursor.fetchall()] if cursor.description else []


class Database(contextlib.ExitStack):
    """Clients list two addresses, and use the server that accepts writes."""

    def __init__(self, version):
        super().__init__()
        self._ports = [self.enter_context(PortLease()).port for _ in range(2)]
        self.primary, self.standby = self._new_server(version), None
        self.former = None

    async def create(self):
        await self._serve(self.primary, self._ports[0])
        await sql(
            self.primary.dsn(),
            "CREATE ROLE app LOGIN REPLICATION",
            f"CREATE DATABASE {NAME} OWNER app",
        )

    def dsn(self, user="postgres"):
        return (
            f"host={LOOPBACK},{LOOPBACK} port={self._ports[0]},{self._ports[1]}"
            f" dbname={NAME} user={user} connect_timeout=3"
            " target_session_attrs=read-write"
        )

    async def sql(self, *statements, user="postgres"):
        return await sql(self.dsn(user), *statements)

    async def until(self, query, server=None):
        """Wait until a query returns true, on a server that may be restarting."""

        async def is_true():
            with contextlib.suppress(psycopg.OperationalError):
                return any(await sql(server.dsn(NAME) if server else self.dsn(), query))
            return False

        await wait(is_true, query)

    async def restart(self, mode="fast"):
        await asyncio.to_thread(self.primary.restart, mode)

    async def end_relay_sessions(self):
        await self.sql(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
            " WHERE usename = 'relay'"
        )

    async def add_standby(self, **settings):
        await self.sql(
            f"SELECT pg_create_physical_replication_slot('{STANDBY_SLOT}', true)"
        )
        settings["primary_slot_name"] = STANDBY_SLOT
        standby = await asyncio.to_thread(copies.standby_of, self.primary, **settings)
        self.callback(standby.close)
        (port,) = set(self._ports) - {self.primary.port}
        await self._serve(standby, port)
        await self.until(
            "SELECT status = 'streaming' FROM pg_stat_wal_receiver", standby
        )
        self.standby = standby

    async def demote(self):
        """Start the former primary as a standby, with its data and its slots."""
        server, primary = self.former, self.primary
        server.put("standby.signal", "")
        server.set(
            primary_conninfo=f"host={LOOPBACK} port={primary.port} user=postgres",
            primary_slot_name="",
        )
        await asyncio.to_thread(server.start)
        await self.until(
            "SELECT status = 'streaming' FROM pg_stat_wal_receiver", server
        )
        self.standby = server

    @contextlib.asynccontextmanager
    async def former_primary_is_back(self):
        """Boot it as a primary. Only the relays, which keep their DSN, can find it."""
        both, self._ports = self._ports, [self.primary.port] * 2
        await asyncio.to_thread(self.former.start)
        yield
        self._ports = both

    async def standby_catches_up(self):
        (lsn,) = await self.sql("SELECT pg_current_wal_lsn()::text")
        await self.until(f"SELECT pg_last_wal_receive_lsn() >= '{lsn}'", self.standby)

    async def switch_over(self):
        await asyncio.to_thread(self.primary.stop)
        await self.promote()

    async def fail_over(self):
        await asyncio.to_thread(self.primary.kill)
        await self.promote()

    async def promote(self):
        self.former, self.primary, self.standby = self.primary, self.standby, None
        await asyncio.to_thread(self.primary.start)
        await asyncio.to_thread(copies.promote, self.primary)

    async def prepare_upgrade(self):
        """Create the empty cluster that pg_upgrade needs."""
        new = self._new_server("18")
        await asyncio.to_thread(new.start)
        await asyncio.to_thread(new.stop)
        # Earlier versions have no checksums by default.
        argv = [new._path("pg_checksums"), "--disable", "--no-sync", new.data_dir]
        await asyncio.to_thread(run, argv, account=new._account)
        return new

    async def pg_upgrade(self, new):
        new.port = self.primary.port
        new.set()
        await asyncio.to_thread(copies.upgrade, self.primary, new)
        self.primary = new

    async def prepare_green(self):
        """Create a server that subscribes to all tables, and wait until it has them."""
        green, blue = self._new_server("18"), self.primary
        await asyncio.to_thread(green.start)
        argv = [blue._path("pg_dumpall"), "--schema-only", "--dbname", blue.dsn()]
        schema = await asyncio.to_thread(run, argv)
        await asyncio.to_thread(copies.restore, green, green.dsn(), schema.encode())
        await self.sql("CREATE PUBLICATION green FOR ALL TABLES")
        await sql(
            green.dsn(NAME),
            f"CREATE SUBSCRIPTION green CONNECTION '{blue.dsn(NAME)}'"
            " PUBLICATION green",
        )
        await self.until(
            "SELECT bool_and(srsubstate = 'r') FROM pg_subscription_rel", green
        )
        return green

    async def finish_copy(self, green):
        """Stop the primary, which waits for its subscriber, and copy the sequences."""
        blue = self.primary
        await asyncio.to_thread(blue.stop)
        await self._serve(blue, self.enter_context(PortLease()).port)  # no clients here
        sequences = await sql(
            blue.dsn(NAME),
            "SELECT format('SELECT setval(%L, %s)', sequencename, last_value)"
            " FROM pg_sequences WHERE last_value IS NOT NULL",
        )
        await asyncio.to_thread(blue.stop)
        await sql(
            green.dsn(NAME),
            *sequences,
            "ALTER SUBSCRIPTION green DISABLE",
            "ALTER SUBSCRIPTION green SET (slot_name = NONE)",
            "DROP SUBSCRIPTION green",
        )

    async def switch_to(self, green):
        await asyncio.to_thread(green.stop)
        await self._serve(green, self._ports[0])
        self.primary = green

    def _new_server(self, version):
        server = _Postgres(version)
        self.callback(server.close)
        return server

    async def _serve(self, server, port):
        server.port = port
        if server.data_dir.exists():
            server.set()
        await asyncio.to_thread(server.start)


async def wait(condition, what):
    """Like ``eventually``, for conditions that are too costly to poll that often."""

    async def paced():
        await asyncio.sleep(0.25)
        return await condition()

    return await eventually(paced, PATIENCE_S, what=what)
