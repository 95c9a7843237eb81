"""What ``cdc init`` would do to existing tables, and what would stop it."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final, NamedTuple

from cdc.check_result import Status
from cdc.sources.polling import poll_table
from cdc.sources.slot.server_checks import requirements
from cdc.table.catalog.server import read_server
from cdc.table.catalog.statements import (
    add_to_publication,
    create_publication,
    grant_replication,
    identifier,
)
from cdc.table.catalog.tables import read_tables
from cdc.table.requirements.tables import is_table
from cdc.table.requirements.upgrade import pending_upgrade
from cdc.wiring import relay_of
from slots.catalog import get_slot
from slots.postgres import connect

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from cdc.relay.leadership import RelayConfig
    from cdc.settings import Settings
    from cdc.table.catalog.source_config import SourceConfig
    from cdc.table.catalog.tables import Table
    from slots.postgres import Connection

_PRIVILEGES: Final = """
SELECT CURRENT_USER::text,
       EXISTS (SELECT FROM pg_catalog.pg_roles
                WHERE rolname = CURRENT_USER AND (rolreplication OR rolsuper)
                   OR rolname = 'rds_replication'
                      AND pg_catalog.pg_has_role(oid, 'USAGE')),
       pg_catalog.has_database_privilege(pg_catalog.current_database(), 'CREATE'),
       ARRAY(SELECT nspname::text FROM pg_catalog.pg_namespace
              WHERE NOT pg_catalog.has_schema_privilege(oid, 'CREATE')),
       ARRAY(SELECT oid::int8 FROM pg_catalog.pg_class
              WHERE oid = ANY (%s::oid[])
                AND NOT pg_catalog.pg_has_role(relowner, 'USAGE'))
"""
_SHOWN: Final = 5


class _Privileges(NamedTuple):
    role: str
    may_replicate: bool
    may_publish: bool
    closed_schemas: list[str]
    foreign_tables: list[int]
    """The oids of outbox tables that the role does not own."""


class Plan(NamedTuple):
    """The result of reading the catalog; nothing has been changed.

    Attributes:
        upgrade: the statements that add ``txid`` and ``seq`` to existing tables.
        publication: the statement that adds existing tables to the publication.
        obstacles: each missing privilege or server setting.

    """

    upgrade: list[str]
    publication: list[str]
    obstacles: list[str]


async def read_plan(settings: Settings, *, upgrade: bool) -> Plan:
    """Return the plan for these settings; polling always upgrades its tables."""
    config = relay_of(settings)
    source, is_polling = config.source, settings.source == "polling"
    async with await connect(config.target) as connection:
        tables = await read_tables(connection, source.tables, source.publication)
        existing = [table for table in tables if is_table(table)]
        altering: list[str] = []
        if existing and (upgrade or is_polling):
            names = tuple(table.table_name for table in existing)
            altering = await pending_upgrade(connection, replace(source, tables=names))
        unlisted = _unlisted(existing) if source.uses_publication else []
        (row,) = await connection.rows(_PRIVILEGES, [[one.oid for one in existing]])
        held = _Privileges(*row)
        obstacles = [
            *_creation_obstacles(tables, held),
            *_ownership_obstacles(existing if altering else unlisted, held),
            *await (
                _polling_obstacles(connection, config, held)
                if is_polling
                else _slot_obstacles(connection, source, tables[0], held)
            ),
        ]
    return Plan(altering, _publishing(source, unlisted), obstacles)


def _unlisted(tables: Sequence[Table]) -> list[Table]:
    return [
        one for one in tables if not (one.is_listed or one.is_published or one.root)
    ]


def _publishing(source: SourceConfig, unlisted: Sequence[Table]) -> list[str]:
    if not unlisted:
        return []
    if not unlisted[0].has_publication:
        return [create_publication(source.publication, source.tables)]
    names = [table.table_name for table in unlisted]
    return [add_to_publication(source.publication, names)]


def _creation_obstacles(tables: Sequence[Table], held: _Privileges) -> Iterator[str]:
    for schema in dict.fromkeys(one.schema for one in tables if one.oid is None):
        if schema in held.closed_schemas:
            yield (
                f"CREATE TABLE needs: GRANT CREATE ON SCHEMA {identifier(schema)}"
                f" TO {identifier(held.role)};"
            )


def _ownership_obstacles(tables: Sequence[Table], held: _Privileges) -> Iterator[str]:
    foreign = set(held.foreign_tables)
    if names := [str(one.table_name) for one in tables if one.oid in foreign]:
        listed = ", ".join(names[:_SHOWN]) + (", ..." if names[_SHOWN:] else "")
        yield f"only the owner may alter or publish {listed}"


async def _polling_obstacles(
    connection: Connection, config: RelayConfig, held: _Privileges
) -> list[str]:
    table = poll_table.default_name(config)
    is_missing = await poll_table.find(connection, config) is None
    if is_missing and table.schema in held.closed_schemas:
        return [f"CREATE TABLE {table} needs CREATE on its schema"]
    return []


async def _slot_obstacles(
    connection: Connection, source: SourceConfig, table: Table, held: _Privileges
) -> list[str]:
    server = await read_server(connection)
    found = [
        f"{one.detail}: {one.remedy}"
        for one in requirements(server, source)
        if one.status is Status.FAILURE
    ]
    if source.uses_publication and not (table.has_publication or held.may_publish):
        found.append(
            "CREATE PUBLICATION needs: GRANT CREATE ON DATABASE"
            f" {identifier(server.database)} TO {identifier(held.role)};"
        )
    if not held.may_replicate and await get_slot(connection, source.slot) is None:
        statement = grant_replication(held.role, has_rds_role=server.has_rds_role)
        found.append(f"the slot needs: {statement}")
    return found
