"""``cdc init``, for any source and any sink."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from cdc.errors import CdcError, SettingsError
from cdc.parking.store import required_parking_place
from cdc.sources.registry import setup_of
from cdc.table.catalog.server import read_server
from cdc.table.catalog.statements import comment, identifier, table_statements
from cdc.table.catalog.tables import grant
from cdc.table.requirements.init import create_tables
from cdc.table.requirements.upgrade import pending_upgrade, upgrade_tables
from cdc.wiring import relay_of, sink_of
from slots.errors import SlotError
from slots.postgres import connect
from slots.postgres.target import defaults, parse

if TYPE_CHECKING:
    from collections.abc import Sequence

    from cdc.settings import Settings
    from cdc.sinks import Sink

_UP_TO_DATE: Final = "the outbox tables are up to date"
_ANY_ROLE: Final = "<the role of the relay>"


async def make_source(settings: Settings, queues: Sequence[str] = ()) -> list[str]:
    """Create what the sink and the source lack; return a line for each thing."""
    config, sink = relay_of(settings), sink_of(settings)
    positions = sink.positions
    has_queues = with_queues(sink) if queues else None
    done = await positions.make()
    done += await sink.make()
    if has_queues is not None:
        for name in queues:
            done += await has_queues.make_queue(name)
    if config.on_refused == "park":
        done += await required_parking_place(sink).make()
    elif config.on_refused == "skip" and sink.parking is not None:
        # Skips are recorded there if possible; released relays skip without access.
        with suppress(CdcError, SlotError):
            done += await sink.parking.make()
    return done + await setup_of(settings).init(positions)


def init_statements(settings: Settings) -> list[str]:
    """Return the SQL with which a DBA prepares the database; connects to nothing.

    Without a DSN the relay's role is unknown, and its grants are commented out.
    """
    source, parts = relay_of(settings).source, parse(settings.postgres.dsn)
    is_known = bool(parts) or not os.environ.keys().isdisjoint({"PGUSER", "PGSERVICE"})
    role = (defaults(parts) | parts).get("user", _ANY_ROLE) if is_known else _ANY_ROLE
    privileges = ["SELECT", "DELETE"] if settings.retention.keep_s else ["SELECT"]
    statements = [
        *table_statements(source),
        *setup_of(settings).statements(role),
        *(
            f"GRANT USAGE ON SCHEMA {identifier(schema)} TO {identifier(role)};"
            for schema in dict.fromkeys(table.schema for table in source.tables)
        ),
        *(f"{grant(table, role, *privileges)};" for table in source.tables),
        *_sink_statements(settings, role),
    ]
    return [
        comment(" ".join(one.split())) if _ANY_ROLE in one else one
        for one in dict.fromkeys(statements)
    ]


def _sink_statements(settings: Settings, role: str) -> list[str]:
    try:
        return sink_of(settings).setup_sql(role)
    except SettingsError as exc:
        return [comment(f"SQL for the sink, if it needs any, is missing: {exc}")]


def with_queues(sink: Sink) -> Sink:
    """Return the sink; raise SettingsError if ``--queue`` does not apply to it."""
    if not sink.has_queues:
        raise SettingsError(
            "--queue: this sink has no queues",
            hint="omit it; it is for CDC_SINK=rabbitmq without CDC_RABBITMQ__STREAM",
        )
    return sink


async def upgrade_outbox(settings: Settings, *, print_only: bool) -> list[str]:
    """Add ``txid`` and ``seq`` to the outbox tables, or return the SQL that does."""
    config = relay_of(settings)
    async with await connect(config.target) as connection:
        if print_only:
            return await pending_upgrade(connection, config.source) or [
                comment(_UP_TO_DATE)
            ]
        done = await create_tables(
            connection, config.source, await read_server(connection)
        )
        return done + await upgrade_tables(connection, config.source) or [_UP_TO_DATE]
