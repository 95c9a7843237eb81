"""One run's own Postgres, which can crash and fail over.

A failover is made in place, since a real standby would cost more than the rest of the
run: the server crashes, its WAL is cut where the standby's would end, the slot is
replaced by the standby's copy, and archive recovery starts a new timeline.
"""

import asyncio
import shutil
import subprocess

import psycopg

from cdc.relay.lock import key_of
from tests.servers.postgres_template import TemplatePostgres
from tests.system.waiting import PATIENCE_S, until

SLOT = "walferry"
RELAY_ROLE = "relay"
TIME_ZONE = "America/Los_Angeles"
_SEGMENT_BYTES = 1 << 20
_SETTINGS = {
    "fsync": "off",
    "jit": "off",
    "shared_buffers": "24MB",
    "max_connections": "40",
    "wal_init_zero": "off",
    "wal_recycle": "off",
    "wal_keep_size": "1GB",
    "timezone": TIME_ZONE,
    "log_timezone": TIME_ZONE,
    # No data page may reach the disk on its own, or the WAL could not be cut.
    "autovacuum": "off",
    "bgwriter_lru_maxpages": "0",
    "checkpoint_timeout": "1d",
    "restore_command": "false",
}
_HOLDERS = """
SELECT pid FROM pg_locks
WHERE locktype = 'advisory' AND classid::int8 << 32 | objid::int8 = %s
UNION SELECT active_pid FROM pg_replication_slots WHERE slot_name = %s AND active
"""


async def _run(*command, script=None):
    return await asyncio.to_thread(
        subprocess.check_output, command, input=script, timeout=PATIENCE_S
    )


class Database:
    def __init__(self, version, tracks_commits, decoding_memory):
        settings = _SETTINGS | {"track_commit_timestamp": str(tracks_commits)}
        settings["logical_decoding_work_mem"] = decoding_memory
        self._new_server = lambda: TemplatePostgres(
            version, settings=settings, wal_segment_mb=1
        )
        self._server = self._new_server()
        self._connection = None
        self._role = "postgres"
        self.slot_copy = None
        self.was_restarted = False
        # Set from a restart until the relay is known to have stored a later position.
        self.unverified_until = None

    @property
    def dsn(self):
        return self._server.dsn()

    @property
    def relay_dsn(self):
        return self._server.dsn(user=self._role)

    @property
    def _slot_folder(self):
        return self._server.data_dir / "pg_replslot" / SLOT

    async def start(self):
        await asyncio.to_thread(self._server.start)
        self._connection = await until(self._connect_to_primary, "Postgres starts")
        if self.was_restarted:
            self.unverified_until = await self.wal_end()

    async def stop(self, mode):
        self.was_restarted = True
        await self._connection.close()
        await asyncio.to_thread(self._server.stop, mode)

    async def aclose(self):
        if self._connection:
            await self._connection.close()
        await asyncio.to_thread(self._server.close)

    async def connect(self, **options):
        return await psycopg.AsyncConnection.connect(
            self.dsn, autocommit=True, application_name="test", **options
        )

    async def _connect_to_primary(self):
        try:
            return await self.connect(target_session_attrs="read-write")
        except psycopg.OperationalError:
            return None

    async def sql(self, query, *parameters):
        """Run a statement, and return the first column of its rows."""
        cursor = await self._connection.execute(query, parameters or None)
        return [row[0] for row in await cursor.fetchall()] if cursor.description else []

    async def create_relay_role(self):
        """Let the relay have only the privileges that docs/production.md lists."""
        self._role = RELAY_ROLE
        await self.sql(
            f"CREATE ROLE {RELAY_ROLE} LOGIN REPLICATION; ALTER DEFAULT PRIVILEGES"
            f" GRANT SELECT, UPDATE, DELETE ON TABLES TO {RELAY_ROLE}"
        )

    async def grant_relay_tables(self):
        if self._role == RELAY_ROLE:
            own = "SELECT tablename FROM pg_tables WHERE tablename ~ '^walferry_'"
            for table in await self.sql(own):
                await self.sql(f"GRANT INSERT ON {table} TO {RELAY_ROLE}")

    async def move_to_new_cluster(self):
        """Restore a dump into a new cluster, which takes the place of this one."""
        old = self._server
        dump = await _run(old._path("pg_dump"), self.dsn)
        await self.aclose()
        self._server = await asyncio.to_thread(self._new_server)
        self.slot_copy, self.was_restarted = None, True
        await self.start()
        if self._role == RELAY_ROLE:
            await self.create_relay_role()
        await _run(old._path("psql"), "-XvON_ERROR_STOP=1", self.dsn, script=dump)

    async def slot(self, expression):
        """Evaluate an expression on the relay's slot; None if there is no slot."""
        query = f"SELECT {expression} FROM pg_replication_slots WHERE slot_name = %s"
        return next(iter(await self.sql(query, SLOT)), None)

    async def wal_end(self):
        (end,) = await self.sql("SELECT pg_current_wal_insert_lsn() - '0/0'")
        return int(end)

    async def note_confirmed(self):
        """Note if the slot is past the restart: a relay confirms what it has stored."""
        until_lsn = self.unverified_until
        if until_lsn and await self.slot(f"confirmed_flush_lsn - '0/0' > {until_lsn}"):
            self.unverified_until = None

    async def note_moved_slot(self):
        """Something other than the relay has moved the slot, which proves nothing."""
        if self.unverified_until:
            self.unverified_until = await self.wal_end()

    async def cut_connections(self):
        await self.sql(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
            " WHERE client_addr IS NOT NULL AND application_name <> 'test'"
        )

    async def until_released(self, name):
        """Wait for the lock and slot of this name: backends outlive their relay."""

        async def is_released():
            return not await self.sql(_HOLDERS, key_of(name), name)

        await until(is_released, f"the backends of relay {name} exit")

    async def copy_slot(self):
        """Remember the slot as a standby would have it from now on."""
        if self.slot_copy or not await self.slot("wal_status <> 'lost'"):
            return
        # Like hot_standby_feedback, this slot retains the catalog rows for the copy.
        await self.slot("pg_copy_logical_replication_slot(slot_name, 'feedback')")
        self.slot_copy = (self._slot_folder / "state").read_bytes()

    async def forget_slot_copy(self):
        if self.slot_copy:
            await self.sql("SELECT pg_drop_replication_slot('feedback')")
        self.slot_copy = None

    async def fail_over(self, *, wal_end=None, keeps_slot=True):
        """Crash, and come back as a promoted standby that had WAL up to ``wal_end``."""
        await self.stop("immediate")
        if wal_end:
            self._cut_wal(wal_end)
        if not keeps_slot:
            shutil.rmtree(self._slot_folder, ignore_errors=True)
        elif self.slot_copy and self._slot_folder.exists():
            (self._slot_folder / "state").write_bytes(self.slot_copy)
        self._server.put("recovery.signal", "")
        await self.start()
        await self.forget_slot_copy()

    def _cut_wal(self, end):
        for snapshot in self._server.data_dir.glob("pg_logical/snapshots/*.snap"):
            if int(snapshot.stem.partition("-")[2], 16) >= end:
                snapshot.unlink()
        for segment in (self._server.data_dir / "pg_wal").glob("?" * 24):
            kept = end - int(segment.name[16:], 16) * _SEGMENT_BYTES
            if kept <= 0:
                segment.unlink()
            elif kept < _SEGMENT_BYTES:
                with segment.open("r+b") as file:
                    file.truncate(kept)
                    file.truncate(_SEGMENT_BYTES)
