"""Creates the publication and the slot; never drops anything.

The one thing changed in place is a publication that lacks a configured table.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from psycopg import errors as pg_errors

from cdc.errors import RequirementMissing
from cdc.sources.slot.checks import plugin_refused, replication_grant
from cdc.sources.slot.publication_coverage import coverage
from cdc.sources.slot.server_checks import raise_limit, requirements, slot_requirements
from cdc.table.catalog.history import has_rows
from cdc.table.catalog.server import read_server
from cdc.table.catalog.statements import (
    add_to_publication,
    create_publication,
)
from cdc.table.catalog.tables import read_tables
from cdc.table.requirements.check import CONNECT_TIMEOUT_S
from cdc.table.requirements.init import create_tables, run_ddl
from cdc.table.requirements.require import refuse_failures
from slots.catalog import create_slot, get_slot, has_failover_slots, read
from slots.errors import PermissionDenied, SlotError, SlotNotReady
from slots.postgres import connect
from slots.state.causes import describe_blocker
from slots.text import counted

if TYPE_CHECKING:
    from cdc.table.catalog.server import ServerInfo
    from cdc.table.catalog.source_config import SourceConfig
    from slots.postgres import Connection, Target

SLOT_TIMEOUT_S: Final = 30.0
"""A slot waits for every write transaction that is open when it is made."""


async def init(
    target: Target,
    config: SourceConfig,
    *,
    with_slot: bool = True,
    slot_timeout_s: float = SLOT_TIMEOUT_S,
) -> list[str]:
    """Make outbox tables, publication and slot where missing; say what was made.

    Run again after a failure, it goes on where it stopped.

    Raises RequirementMissing when a right, a setting or a table of the user's own is
    missing, or something that exists does not fit; nothing that exists was changed.
    """
    async with await connect(target, timeout_s=CONNECT_TIMEOUT_S) as connection:
        server = await read_server(connection)
        refuse_failures(requirements(server, config))
        slot = await get_slot(connection, config.slot)
        if slot is not None:
            refuse_failures(slot_requirements(slot, server, config))
        done = await create_tables(connection, config, server)
        if config.uses_publication:
            done += await _make_publication(connection, config, server)
        tables = await read_tables(connection, config.tables, config.publication)
        refuse_failures(coverage(tables, config, server.version))
        if slot is None and with_slot:
            older = [
                table for table in config.tables if await has_rows(connection, table)
            ]
            await _make_slot(connection, config, server, slot_timeout_s)
            done.append(f"slot {config.slot} created ({config.plugin})")
            done += [
                f"{table} has rows from before the slot: `cdc run` skips them,"
                " `cdc resnapshot --all` publishes them"
                for table in older
            ]
    return done


async def _make_publication(
    connection: Connection, config: SourceConfig, server: ServerInfo
) -> list[str]:
    name = config.publication
    tables = await read_tables(connection, config.tables, name)
    # What is wrong with a table is said before the server refuses to publish it.
    refuse_failures(
        result
        for result in coverage(tables, config, server.version)
        if result.name.startswith("outbox.")
    )
    denied = f"role {server.role} may not publish the outbox"
    if not tables[0].has_publication:
        statement = create_publication(name, config.tables)
        await run_ddl(connection, statement, denied=denied)
        return [f"publication {name} created"]
    unlisted = [
        table.table_name
        for table in tables
        if not (table.is_listed or table.is_published or table.root)
    ]
    if unlisted:
        await run_ddl(connection, add_to_publication(name, unlisted), denied=denied)
    return [f"publication {name}: {table} added" for table in unlisted]


async def _make_slot(
    connection: Connection, config: SourceConfig, server: ServerInfo, timeout_s: float
) -> None:
    try:
        await create_slot(
            connection,
            config.slot,
            plugin=config.plugin,
            failover=has_failover_slots(connection),
            timeout_s=timeout_s,
        )
    except SlotNotReady as exc:
        reading = await read(connection)
        blockers = (
            "; ".join(map(describe_blocker, reading.blockers)) or "ended just now"
        )
        raise RequirementMissing(
            f"slot {config.slot} had to wait {timeout_s:g} s for"
            f" {counted(reading.blocker_count, 'open write transaction')}:"
            f" {blockers}",
            hint="end them (SELECT pg_terminate_backend(pid), COMMIT PREPARED,"
            " ROLLBACK PREPARED), then run `cdc init` again",
        ) from exc
    except SlotError as exc:
        if exc.sqlstate == pg_errors.ConfigurationLimitExceeded.sqlstate:
            raise RequirementMissing(
                f"no replication slot is free: {exc}",
                hint=raise_limit("max_replication_slots", server.max_slots),
            ) from exc
        refuse_failures([plugin_refused(exc, config.plugin, server.version)])
        if isinstance(exc, PermissionDenied):
            raise RequirementMissing(
                f"role {server.role} may not create a slot: {exc}",
                hint=replication_grant(server),
            ) from exc
        raise
