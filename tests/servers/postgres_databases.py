"""A pool of test databases, which are emptied after each test and reused.

Creating a database costs the server 50 ms of CPU time, and emptying one a fifth of
that. A database that still differs from a new one is dropped instead.
"""

import uuid
from typing import Any
from weakref import WeakKeyDictionary

import psycopg
from psycopg import AsyncConnection

from cdc.local import LocalPostgres
from tests.waiting import eventually

_ALONE = """
SET lock_timeout = '1s';
SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity
WHERE datname = current_database() AND pid <> pg_backend_pid()
"""
_EMPTY = """
DO $$
DECLARE command text;
BEGIN
    FOR command IN
        SELECT format('DROP EVENT TRIGGER %I', evtname) FROM pg_event_trigger
        UNION ALL SELECT format('DROP PUBLICATION %I', pubname) FROM pg_publication
        UNION ALL SELECT format('DROP SCHEMA %I CASCADE', nspname) FROM pg_namespace
        WHERE nspname !~ '^pg_' AND nspname <> 'information_schema'
    LOOP
        EXECUTE command;
    END LOOP;
    CREATE SCHEMA public;
    IF current_setting('server_version_num')::int < 150000 THEN
        GRANT ALL ON SCHEMA public TO PUBLIC;
    ELSE
        ALTER SCHEMA public OWNER TO pg_database_owner;
        GRANT USAGE ON SCHEMA public TO PUBLIC;
    END IF;
END $$
"""
# No user objects, no settings, and no privileges granted on built-in objects.
_IS_AS_NEW = """
SELECT datacl IS NULL
    AND (encoding, datcollate, datctype) = (
        SELECT encoding, datcollate, datctype FROM pg_database
        WHERE datname = 'template1'
    )
    AND NOT EXISTS (SELECT FROM pg_db_role_setting WHERE setdatabase = own.oid)
    AND NOT EXISTS (SELECT FROM pg_shdepend WHERE own.oid IN (dbid, objid))
    AND 16384 > ALL (
        SELECT max(oid) FROM pg_class
        UNION ALL SELECT max(oid) FROM pg_type
        UNION ALL SELECT max(oid) FROM pg_proc
        UNION ALL SELECT max(oid) FROM pg_cast
        UNION ALL SELECT max(oid) FROM pg_extension
        UNION ALL SELECT coalesce(max(oid), 0) FROM pg_default_acl
        UNION ALL SELECT coalesce(max(oid), 0) FROM pg_largeobject_metadata
    )
FROM pg_database AS own WHERE datname = current_database()
"""

_empty: WeakKeyDictionary[Any, list[str]] = WeakKeyDictionary()


async def take(server: Any, version: str) -> str:
    """Return the name of an empty database."""
    if spare := _empty.get(server):
        return spare.pop()
    name = f"t_{uuid.uuid4().hex[:12]}"
    # The default strategy, wal_log, takes a third longer and writes 7 MB of WAL.
    strategy = "" if version == "14" else "STRATEGY file_copy"
    async with await _connect(server.dsn()) as admin:
        await admin.execute(f'CREATE DATABASE "{name}" {strategy}'.encode())
    return name


async def give_back(server: Any, name: str) -> None:
    """Drop a database with its slots, or keep it for another test."""
    # On a developer's own server, nothing would drop the pooled databases later.
    if isinstance(server, LocalPostgres) and await _empties(server.dsn(name), name):
        _empty.setdefault(server, []).append(name)
        return
    async with await _connect(server.dsn()) as admin:
        await _drop_slots(admin, name)
        await admin.execute(f'DROP DATABASE "{name}" WITH (FORCE)'.encode())


async def _empties(dsn: str, name: str) -> bool:
    """Empty a database, and return whether it now equals a new one."""
    try:
        async with await _connect(dsn) as own:
            await _drop_slots(own, name)
            await own.execute(_ALONE)
            await own.execute(_EMPTY)
            (is_as_new,) = await (await own.execute(_IS_AS_NEW)).fetchone() or (False,)
            return bool(is_as_new)
    except psycopg.Error:
        return False


async def _connect(dsn: str) -> AsyncConnection[Any]:
    return await psycopg.AsyncConnection.connect(dsn, autocommit=True)


async def _drop_slots(admin: AsyncConnection[Any], database: str) -> None:
    """Drop every slot of a database, terminating any walsender that uses one."""

    async def none_left() -> bool:
        await admin.execute(
            "SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots"
            " WHERE database = %s AND active",
            [database],
        )
        await admin.execute(
            "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots"
            " WHERE database = %s AND NOT active",
            [database],
        )
        left = await admin.execute(
            "SELECT 1 FROM pg_replication_slots WHERE database = %s", [database]
        )
        return await left.fetchone() is None

    await eventually(none_left, what=f"the slots of {database} are dropped")
