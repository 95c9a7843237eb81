"""The checks of logical replication that need a server.

Privileges are tried, never computed from catalogs: managed servers grant replication by
roles and patches of their own, and a role that the server accepts must pass here.
"""

from __future__ import annotations

import secrets
from typing import TYPE_CHECKING, Final

from psycopg import errors as pg_errors

from cdc.check_result import CheckResult, Status, failure, ok, warning
from cdc.sources.slot.publication_coverage import replication_coverage
from cdc.sources.slot.server_checks import (
    OR_POLLING,
    capacity,
    decoding_requirements,
    plugin_not_allowed,
    raise_limit,
    slot_in_use,
    slot_requirements,
    warnings,
)
from cdc.table.catalog.statements import grant_replication, identifier
from cdc.table.catalog.tables import read_tables
from cdc.table.requirements.check import CONNECT_TIMEOUT_S
from cdc.table.requirements.upgrade import is_upgraded
from slots.catalog import create_slot, drop_slot, get_slot, read
from slots.errors import (
    PermissionDenied,
    QueryInterrupted,
    SlotBusy,
    SlotError,
    SlotMissing,
    SlotNotReady,
)
from slots.postgres import connect
from slots.state.causes import absent_standbys, waits_for_standbys

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from psycopg.errors import Diagnostic

    from cdc.table.catalog.server import ServerInfo
    from cdc.table.catalog.source_config import SourceConfig
    from slots.postgres import Connection, Target
    from slots.state import Reading, Slot

PUBLICATION_AGE: Final = "publication.age"

_TRIAL_TIMEOUT_S: Final = 2.0
"""A slot is made only when older write transactions have ended; the plugin is loaded
before that wait."""

# Its version's age: whoever made or changed it last.
_PUBLICATION_AGE: Final = """
SELECT pg_catalog.age(xmin) FROM pg_catalog.pg_publication WHERE pubname = %s
"""

# Without a limit it would go on to the end of the WAL where nothing is published, and
# wait for standbys where the slot is a failover slot.
_PEEK_LIMIT: Final = "SET LOCAL statement_timeout = '3s'"

_PEEK: Final = """
SELECT count(*) FROM pg_catalog.pg_logical_slot_peek_binary_changes(
    %s, NULL, 1, 'proto_version', '1', 'publication_names', %s)
"""

_OBJECT_NOT_IN_STATE: Final = "55000"


async def check_replication(
    target: Target, config: SourceConfig, connection: Connection, server: ServerInfo
) -> AsyncIterator[CheckResult]:
    """Check server, privilege, slot and publication.

    Nothing is consumed from the slot. A temporary slot that proves that the plugin
    loads is dropped at once.
    """
    results = [_pooler(connection, server), *decoding_requirements(server, config)]
    results.append(await _replication_right(target, server))
    may_decode = all(each.status is not Status.FAILURE for each in results)

    slot = await get_slot(connection, config.slot)
    is_free = slot is None or not slot.active
    results += capacity(server, needs_slot=slot is None, needs_wal_sender=is_free)
    results += slot_requirements(slot, server, config)
    if slot is not None:
        ours = connection.info.parameter_status("application_name")
        results.append(slot_in_use(slot, ours or ""))
    if slot is not None and slot.failover:
        results.append(_standbys(await read(connection), slot))
    # Reported now: the next query may time out on a locked table.
    for result in results:
        yield result

    tables = await read_tables(
        connection, config.tables, config.publication, row_filters=True
    )
    for result in (
        *replication_coverage(tables, config, server.version),
        *warnings(server, are_rows_ordered=await is_upgraded(connection, config)),
    ):
        yield result

    # On a standby a slot waits for a record of the primary.
    if may_decode and is_free and not server.is_standby:
        yield await _plugin_loads(connection, config)
        if slot is not None and config.uses_publication and not slot.is_lost:
            yield await _publication_age(connection, config, slot)


def _standbys(reading: Reading, slot: Slot) -> CheckResult:
    """Tell whether the server waits for a standby that is not there."""
    name = "slot.standbys"
    if absent := absent_standbys(reading, slot):
        text, remedy = waits_for_standbys(reading, absent)
        return warning(name, f"slot {slot.name}: {text}", remedy)
    return ok(name, f"slot {slot.name} is not waiting for an unavailable standby")


def _pooler(connection: Connection, server: ServerInfo) -> CheckResult:
    """Tell whether something between us and the server answers in its place.

    A pooler invents the process id that it tells its clients at the start.
    """
    name, info = "postgres.direct", connection.info
    if info.backend_pid == server.backend_pid:
        return ok(name, "connected directly to the server")
    return warning(
        name,
        f"a proxy or connection pooler answers at {info.host}:{info.port}; it may not"
        " forward replication or session settings",
        f"if it is a pooler, use the direct address in CDC_POSTGRES__DSN; {OR_POLLING}",
    )


async def _replication_right(target: Target, server: ServerInfo) -> CheckResult:
    """Open a replication connection and ask who is there: the proof of the right."""
    name = "postgres.replication"
    try:
        async with await connect(
            target, replication=True, timeout_s=CONNECT_TIMEOUT_S
        ) as connection:
            await connection.run("IDENTIFY_SYSTEM")
    except SlotError as exc:
        if exc.sqlstate == pg_errors.TooManyConnections.sqlstate:
            remedy = raise_limit("max_wal_senders", server.max_wal_senders)
            return failure(name, f"no walsender is free: {exc}", remedy)
        if exc.hint and not isinstance(exc, PermissionDenied):
            detail = f"no replication connection for role {server.role}: {exc}"
            return failure(name, detail, exc.hint)
        # An ordinary connection of the same role has just been let in; whatever words
        # the server finds for it (they are translated), it is the right that lacks.
        detail = f"role {server.role} may not replicate: {exc}"
        return failure(name, detail, replication_grant(server))
    return ok(name, f"role {server.role} may replicate")


def replication_grant(server: ServerInfo) -> str:
    """Return the statement that gives our role the right to replicate."""
    return (
        grant_replication(server.role, has_rds_role=server.has_rds_role)
        + " (managed servers: GRANT rds_replication on Amazon RDS and Aurora,"
        f" ALTER ROLE ... REPLICATION by the administrator elsewhere); {OR_POLLING}"
    )


async def _plugin_loads(connection: Connection, config: SourceConfig) -> CheckResult:
    """Have the server load the plugin, for a temporary slot that is dropped at once."""
    detail = f"the server loads {config.plugin}"
    trial = f"cdc_check_{secrets.token_hex(6)}"
    try:
        await create_slot(
            connection,
            trial,
            plugin=config.plugin,
            temporary=True,
            timeout_s=_TRIAL_TIMEOUT_S,
        )
        await drop_slot(connection, trial)
    except SlotNotReady:
        detail += " (write transactions are open)"
    except SlotError as exc:
        return plugin_refused(exc, config.plugin, connection.info.server_version)
    return ok("plugin.loads", detail)


def plugin_refused(exc: SlotError, plugin: str, server_version: int) -> CheckResult:
    """Say why a slot of this plugin could not be made."""
    name = "plugin.loads"
    if exc.sqlstate == pg_errors.UndefinedFile.sqlstate:
        major = server_version // 10_000
        return failure(
            name,
            f"{plugin} is not installed on the server: {exc}",
            f"install it there (Debian: apt-get install postgresql-{major}-{plugin}),"
            " or CDC_SLOT__PLUGIN=pgoutput, which is built in",
        )
    if isinstance(exc, PermissionDenied) and plugin in str(exc):
        return plugin_not_allowed(plugin)
    return warning(
        name,
        f"could not check whether the server loads {plugin}: {exc}",
        "run `cdc check` again when a replication slot is free",
    )


async def _publication_age(
    connection: Connection, config: SourceConfig, slot: Slot
) -> CheckResult:
    """Tell whether the publication existed at the slot's next change.

    A change is decoded with the catalogs of its own time. One from before the
    publication ends the stream, or from Postgres 18 on is left out with a warning.
    Nothing is consumed.
    """
    name = PUBLICATION_AGE
    publication = f"publication {config.publication}"
    older = ok(
        name, f"{publication} predates the changes that slot {slot.name} retains"
    )
    row = await connection.row(_PUBLICATION_AGE, [config.publication])
    if row is None or row[0] > (slot.catalog_xmin_age or 0):
        return older
    warned: list[str | None] = []

    def on_notice(notice: Diagnostic) -> None:
        warned.append(notice.sqlstate)

    connection.add_notice_handler(on_notice)
    try:
        async with connection.within(None), connection.transaction():
            await connection.execute(_PEEK_LIMIT)
            await connection.execute(_PEEK, [slot.name, identifier(config.publication)])
    except SlotMissing:  # what 42704 is taken for: here it is the publication
        warned.append(_OBJECT_NOT_IN_STATE)
    except (QueryInterrupted, SlotBusy, PermissionDenied):
        return ok(name, f"could not check whether {publication} is older than the slot")
    finally:
        connection.remove_notice_handler(on_notice)
    if _OBJECT_NOT_IN_STATE not in warned:
        return older
    return failure(
        name,
        f"slot {slot.name} holds changes from before {publication} existed: they cannot"
        " be decoded",
        "recreate the slot and publish the existing rows: cdc resnapshot --all --yes",
    )
