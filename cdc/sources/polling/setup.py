"""The steps of ``cdc check`` and ``cdc init`` for a polling relay."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from cdc.check_result import CheckResult, failure, ok, warning
from cdc.errors import CdcError
from cdc.outbox import TableName
from cdc.relay.leadership import RelayConfig, stored_position
from cdc.relay.ownership import require_own_position
from cdc.sources.polling import poll_table
from cdc.sources.polling.lease import lead
from cdc.sources.polling.requirements import check_polling, grant, has_slot, identify
from cdc.sources.polling.state import inspect, open_connection, refuse_slot_relay
from cdc.table.catalog.history import is_empty
from cdc.table.catalog.server import ServerInfo, read_server
from cdc.table.catalog.tables import read_tables
from cdc.table.requirements.init import create_tables, run_ddl
from cdc.table.requirements.require import refuse_failures, require_outbox
from cdc.table.requirements.upgrade import upgrade_tables
from slots.errors import SlotBusy, SlotError
from slots.postgres import SCAN_LIMIT_S, Connection, statement_limit

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from cdc.sinks import PositionStore


NO_DELETES: Final = (
    "applications must not delete outbox rows: polling cannot publish a deleted row."
    " Use CDC_RETENTION__KEEP_S"
)
_EARLIER_ROWS: Final = (
    "`cdc run` omits the rows that are already in the outbox; to publish them:"
    " cdc replay --unproven --yes"
)


class PollingSetup:
    """The :class:`~cdc.relay.source_setup.SourceSetup` of polling."""

    def __init__(self, config: RelayConfig) -> None:
        self._config = config

    async def check(
        self, connection: Connection, server: ServerInfo
    ) -> AsyncIterator[CheckResult]:
        """Check privileges, ordering columns and the poll table."""
        del server
        for result in await check_polling(connection, self._config):
            yield result
        for result in await unpolled_rows(connection, self._config):
            yield result
        if await has_slot(connection, self._config):
            yield warning("polling.slot", *unused_slot(self._config))

    async def check_position(
        self, results: list[CheckResult], positions: PositionStore | None
    ) -> list[CheckResult]:
        """Compare the poll table with the stored position."""
        if positions is None:
            return results
        name = "position.agreement"
        try:
            agreement = await self._agreement(name, positions)
        except (CdcError, SlotError) as exc:
            if any(one.detail == str(exc) for one in results):
                return results
            agreement = failure(name, str(exc), exc.hint)
        return [*results, agreement]

    async def _agreement(self, name: str, positions: PositionStore) -> CheckResult:
        relay = f"relay {self._config.name}"
        async with inspect(self._config, positions) as state:
            stored = state.stored
            if stored is None and self._config.first_snapshot:
                return ok(name, "the first `cdc run` publishes the existing rows")
            oldest, _ = await state.verify(is_leader=False)
            await state.verify_counts(oldest)
        if stored is None:
            return ok(
                name, f"{relay} has no stored position yet: this is its first start"
            )
        if (
            stored.recovery.failed is not None
            and stored.end_lsn <= stored.recovery.failed.commit_lsn
        ):
            return failure(
                name,
                f"{relay} has stopped at a rejected event",
                "`cdc status` shows the reason and the remedy",
            )
        return ok(name, f"{relay} is at event number {stored.end_lsn:d}")

    async def init(self, positions: PositionStore) -> list[str]:
        """Create what is missing, and record the moment from which events count."""
        config = self._config
        async with open_connection(config) as connection, positions:
            stored = await stored_position(positions, config.name)
            if stored is not None:
                await require_own_position(connection, config, stored)
            await refuse_slot_relay(connection, config, stored)
            done = await prepare_tables(connection, config)
            table = await poll_table.find(connection, config)
            if table is None or stored is not None or config.first_snapshot:
                return done
            statement = poll_table.start_statement(table, config).encode()
            async with (
                statement_limit(connection, SCAN_LIMIT_S),
                connection.within(None),
            ):
                if not (await connection.execute(statement)).rowcount:
                    return done
        # The position marks the relay as a polling one before it has ever run.
        with suppress(SlotBusy):
            async with lead(config, positions) as lease:
                position, _ = await lease.next_position()
                await lease.write(position)
                if any(table.gaps for table in position.coverage.covered):
                    done += [_EARLIER_ROWS, *await lease.state.renamed()]
        return [*done, "polling starts with the next commit", NO_DELETES]

    def statements(self, role: str) -> list[str]:
        """Return the SQL for the poll table, its first row and the privileges."""
        config, table = self._config, poll_table.default_name(self._config)
        start = (
            [] if config.first_snapshot else [poll_table.start_statement(table, config)]
        )
        return [
            "-- An existing table needs txid and seq: cdc init --upgrade --print",
            poll_table.create_statement(table),
            *start,
            grant(table, poll_table.PRIVILEGES, role),
        ]


async def prepare_tables(connection: Connection, config: RelayConfig) -> list[str]:
    """Create or upgrade the outbox tables and the poll table; return what was done."""
    await identify(connection)
    server = await read_server(connection)
    done = await create_tables(connection, config.source, server)
    await require_outbox(connection, config.source)
    done += await upgrade_tables(connection, config.source)
    if await poll_table.find(connection, config) is None:
        table = poll_table.default_name(config)
        denied = f"role {server.role} may not create table {table}"
        await run_ddl(connection, poll_table.create_statement(table), denied=denied)
        done.append(f"table {table} created")
    refuse_failures(await check_polling(connection, config))
    return done


async def unpolled_rows(
    connection: Connection, config: RelayConfig
) -> list[CheckResult]:
    """Warn of tables that are emptied as they are written, or have child tables."""
    results, name = [], "polling.rows"
    for table in await read_tables(connection, config.source.tables, ""):
        deleted = await connection.row(
            "SELECT pg_stat_get_tuples_deleted(%s::oid) > 0", [table.oid]
        )
        if deleted == (True,) and await is_empty(connection, table.table_name):
            text = f"every row of {table.table_name} has been deleted"
            results.append(warning(name, text, NO_DELETES))
        for child in (TableName(*parts) for parts in table.children):
            if child not in config.source.tables:
                text = f"{child} inherits from {table.table_name}, and is not polled"
                results.append(warning(name, text, "add it to CDC_OUTBOX__TABLES"))
    return results


def unused_slot(config: RelayConfig) -> tuple[str, str]:
    """Return the text and the remedy for a slot that an interrupted switch has left."""
    return (
        f"slot {config.source.slot} retains WAL, and a polling relay does not read it",
        "stop the relay, then drop the slot with: cdc switch polling",
    )
