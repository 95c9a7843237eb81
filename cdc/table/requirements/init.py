"""The steps of ``cdc init`` that every source shares."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from psycopg import errors as pg_errors

from cdc.errors import RequirementMissing
from cdc.table.catalog.statements import (
    create_table,
    fits_default_columns,
)
from cdc.table.catalog.tables import read_candidates, read_tables
from cdc.table.requirements.tables import is_twin
from cdc.table.requirements.upgrade import upgrade_tables
from slots.errors import PermissionDenied, ServerRefused
from slots.postgres import statement_limit
from slots.text import shell_command

if TYPE_CHECKING:
    from cdc.table.catalog.server import ServerInfo
    from cdc.table.catalog.source_config import SourceConfig
    from slots.postgres import Connection


_STATEMENT_LIMIT_S: Final = 30.0
_LOCK_LIMIT_S: Final = 10.0
"""For DDL: longer than that is somebody's open transaction, not a busy moment."""


async def create_tables(
    connection: Connection, config: SourceConfig, server: ServerInfo
) -> list[str]:
    """Create the outbox tables that are missing; return a line for each."""
    tables = await read_tables(connection, config.tables, config.publication)
    existing = await read_candidates(connection, tables)
    missing = [table.table_name for table in tables if table.oid is None]
    for table in missing:
        # One that differs in case alone is probably a typo.
        twin = next((other for other in existing if is_twin(table, other)), None)
        if twin is not None:
            raise RequirementMissing(
                f"table {table} does not exist, but {twin} does",
                hint=f"if that is the one: CDC_OUTBOX__TABLES={shell_command(twin)}",
            )
        if not fits_default_columns(config):
            raise RequirementMissing(
                f"table {table} does not exist, and the mapped columns differ from"
                " those that `cdc init` would create",
                hint="create it yourself first, or leave CDC_OUTBOX__COLUMNS__*,"
                " CDC_OUTBOX__TOPIC and CDC_RECORD__HEADERS at their defaults",
            )
    for table in missing:
        denied = f"role {server.role} may not create table {table}"
        await run_ddl(connection, create_table(table), denied=denied)
    if len(missing) > 1:
        # Their events are only ordered among each other if they share a sequence.
        await upgrade_tables(connection, replace(config, tables=tuple(missing)))
    return [f"table {table} created" for table in missing]


async def run_ddl(connection: Connection, statement: str, *, denied: str) -> None:
    """Run DDL with time limits; ``denied`` begins the error for a missing privilege."""
    try:
        async with statement_limit(
            connection, _STATEMENT_LIMIT_S, lock_s=_LOCK_LIMIT_S
        ):
            await connection.run(statement.encode())
    except ServerRefused as exc:
        one_line = " ".join(statement.split())
        if isinstance(exc, PermissionDenied):
            raise RequirementMissing(
                f"{denied}: {exc}",
                hint="have the owner of the schema and the tables, with CREATE on the"
                f" database, run: {one_line}",
            ) from exc
        if exc.sqlstate == pg_errors.InvalidSchemaName.sqlstate:
            hint = "create the schema first, or correct CDC_OUTBOX__TABLES"
            raise RequirementMissing(str(exc), hint=hint) from exc
        if exc.sqlstate == pg_errors.LockNotAvailable.sqlstate:
            raise RequirementMissing(
                f"other transactions kept a table locked for {_LOCK_LIMIT_S:g} s",
                hint=f"when they have ended, try again: {one_line}",
            ) from exc
        raise
