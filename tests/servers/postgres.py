"""A private database for each test, with an outbox and a slot on demand."""

import json
import uuid
from typing import Any, Protocol, Self
lazy from collections.abc import Mapping

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from psycopg.rows import DictRow, dict_row

from tests.optional import HAS_WAL2JSON, require
from tests.servers import postgres_databases as databases
from tests.waiting import eventually
lazy from tests.servers.proxy import Proxy

OUTBOX = """
CREATE TABLE public.outbox (
    id uuid PRIMARY KEY DEFAULT gen_random_uuid(),
    aggregatetype text NOT NULL,
    aggregateid text NOT NULL,
    type text NOT NULL,
    payload jsonb,
    headers jsonb,
    created_at timestamptz NOT NULL DEFAULT now()
)
"""
PUBLICATION = "walferry"
_PUBLISH = "publish = 'insert', publish_via_partition_root = true"


class Server(Protocol):
    """A Postgres server, started by the tests or supplied by the developer."""

    def dsn(self, dbname: str = ...) -> str:
        """Return a database's connection string."""
        ...


class DevelopersServer:
    """An existing server, in which the tests only create databases and slots."""

    def __init__(self, dsn: str) -> None:
        self._dsn = dsn

    def dsn(self, dbname: str = "postgres") -> str:
        return make_conninfo(self._dsn, dbname=dbname)


class Source:
    """A fresh database, a superuser connection to it, and names for the relay.

    Attributes:
        dsn: its connection string; it has no password under trust authentication.
        plugin: the output plugin under test.
        version: the server's major version.
        slot: a slot name that is unique to this test.
        connection: in autocommit mode; use ``connection.transaction()`` if needed.

    """

    def __init__(self, server: Any, version: str, plugin: str) -> None:
        # Typed as Any: a test that calls launcher methods knows its server has them.
        self.server = server
        self.version = version
        self.plugin = plugin
        self.database = ""
        self.dsn = ""
        self.slot = f"walferry_{uuid.uuid4().hex[:12]}"
        self.publication = PUBLICATION
        self._connection: psycopg.AsyncConnection[DictRow] | None = None

    async def __aenter__(self) -> Self:
        require("wal2json", HAS_WAL2JSON or self.plugin != "wal2json")
        self.database = await databases.take(self.server, self.version)
        self.dsn = self.server.dsn(self.database)
        return self

    async def __aexit__(self, *_exc: object) -> None:
        await self.disconnect()
        await databases.give_back(self.server, self.database)

    async def disconnect(self) -> None:
        if self._connection is not None:
            await self._connection.close()

    async def open(self) -> psycopg.AsyncConnection[DictRow]:
        """Return the test's connection, reconnecting if the server closed it."""
        if self._connection is None or self._connection.closed:
            self._connection = await connect(self.dsn)
        return self._connection

    async def execute(self, sql: str, *params: object) -> None:
        """Run a statement and commit it."""
        connection = await self.open()
        await connection.execute(sql.encode(), params or None)

    async def fetch(self, sql: str, *params: object) -> list[DictRow]:
        """Run a query and return its rows as dictionaries."""
        connection = await self.open()
        return await (await connection.execute(sql.encode(), params or None)).fetchall()

    async def value(self, sql: str, *params: object) -> Any:
        """Run a query and return the first column of its first row."""
        return next(iter((await self.fetch(sql, *params))[0].values()))

    async def create_outbox(self, table: str = OUTBOX, name: str = "outbox") -> None:
        """Create the outbox table, its publication and the slot."""
        await self.execute(table)
        if table == OUTBOX:
            # If the table had never lost a row, each resnapshot would wait ten seconds
            # for this connection to report its statistics.
            await self.execute("TRUNCATE outbox")
        await self.execute(
            f"CREATE PUBLICATION {self.publication} FOR TABLE {name} WITH ({_PUBLISH})"
        )
        await self.create_slot()

    async def create_slot(self) -> None:
        """Create this test's slot with this test's plugin."""
        await self.fetch(
            "SELECT pg_create_logical_replication_slot(%s, %s)", self.slot, self.plugin
        )

    async def drop_slot(self) -> None:
        await self.slot_at_rest()
        await self.fetch("SELECT pg_drop_replication_slot(%s)", self.slot)

    async def advance_slot(self) -> None:
        """Advance this test's slot to the end of the WAL, behind the relay's back."""
        await self.slot_at_rest()
        await self.fetch(
            "SELECT pg_replication_slot_advance(%s, pg_current_wal_lsn())", self.slot
        )

    async def slot_row(self) -> DictRow | None:
        """Return this test's row of pg_replication_slots, or None."""
        query = "SELECT * FROM pg_replication_slots WHERE slot_name = %s"
        return next(iter(await self.fetch(query, self.slot)), None)

    async def slot_at_rest(self, deadline_s: float = 10.0) -> DictRow | None:
        """Wait until the slot is inactive, and return its row.

        A walsender briefly outlives its client. Until it exits, the row may still
        change, and nobody else can drop, advance or read the slot.
        """

        async def at_rest() -> tuple[DictRow | None]:
            row = await self.slot_row()
            assert row is None or not row["active"]
            return (row,)

        (row,) = await eventually(at_rest, deadline_s, what=f"nobody holds {self.slot}")
        return row

    async def insert_event(
        self,
        aggregatetype: str = "order",
        key: str = "1",
        *,
        type: str = "created",  # noqa: A002 - the column's name
        payload: object = None,
        headers: Mapping[str, object] | None = None,
    ) -> str:
        """Insert one row into the default outbox and return its id."""
        identifier = await self.value(
            "INSERT INTO outbox (aggregatetype, aggregateid, type, payload, headers)"
            " VALUES (%s, %s, %s, %s, %s) RETURNING id::text",
            aggregatetype,
            key,
            type,
            json.dumps(payload),
            None if headers is None else json.dumps(headers),
        )
        return str(identifier)

    def dsn_through(self, proxy: Proxy) -> str:
        """Return a connection string that goes through a proxy."""
        return make_conninfo(self.dsn, host=proxy.host, port=proxy.port)

    @property
    def host_and_port(self) -> tuple[str, int]:
        """The server's own address, without any proxy."""
        parts = conninfo_to_dict(self.dsn)
        return str(parts["host"]), int(parts.get("port") or 5432)


async def connect(dsn: str) -> psycopg.AsyncConnection[DictRow]:
    """Open an autocommit connection whose rows are dicts."""
    return await psycopg.AsyncConnection.connect(
        dsn, autocommit=True, row_factory=dict_row
    )
