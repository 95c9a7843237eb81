"""Refuses a first snapshot that could not keep the order of a key's events.

Without a column to sort by, rows are sorted by ``xmin``. But a poller that counts its
attempts in a row gives it a new ``xmin``, and so moves it behind its successors. A row
does not show whether it was updated, so the table's statistics have to do.
"""

from typing import Final

from psycopg import sql

from cdc.errors import SettingsError
from cdc.table.catalog.source_config import NO_TIME_COLUMN, SourceConfig
from cdc.table.catalog.tables import TIME_TYPES
from cdc.table.snapshot.bounds import Bounds
from cdc.table.snapshot.order import are_uuidv7
from cdc.table.snapshot.query import OutboxTable, selected_rows
from cdc.table.snapshot.reader import open_snapshot
from cdc.table.snapshot.survey import IS_UNSEQUENCED
from walferry_base.text import shell_command
lazy from cdc.outbox import EventMapping
lazy from walferry_base.postgres import Connection

_SETTING: Final = "CDC_RETENTION__AGE_COLUMN"
_IS_IN_DOUBT: Final = sql.SQL("""
SELECT pg_catalog.max(unsorted) > 1 AND pg_catalog.bool_and(has_times) IS NOT TRUE
  FROM (SELECT pg_catalog.count({key}) FILTER (WHERE {is_unsequenced}) AS unsorted,
               {has_times} AS has_times
          FROM {rows} GROUP BY {key}::text) AS keys
""")


class UnknownOrder(SettingsError):
    """Nothing tells the order of the rows that a first start would send."""


async def refuse_unknown_order(
    connection: Connection, source: SourceConfig, mapping: EventMapping
) -> None:
    """Raise UnknownOrder if an UPDATE may have reordered the unsent rows of a key."""
    if source.time_column == NO_TIME_COLUMN:
        return
    bounds = Bounds(already_published=source.already_published)
    async with open_snapshot(connection, None) as snapshot:
        selection = await snapshot.select(source, mapping, bounds)
        for table in selection.tables:
            traits = table.traits
            is_sorted = traits.serial or table.time_column in traits.readable
            if is_sorted or not traits.was_updated or table.key_column is None:
                continue
            query = _IS_IN_DOUBT.format(
                key=sql.Identifier(table.key_column),
                is_unsequenced=IS_UNSEQUENCED if traits.is_sequenced else True,
                has_times=are_uuidv7(table.id_column) if table.id_column else False,
                rows=selected_rows(table, selection),
            )
            if await connection.row(query) == (True,):
                raise _question(table)


def _question(table: OutboxTable) -> UnknownOrder:
    columns = [
        f"{_SETTING}={shell_command(name)}"
        for name, kind in table.types.items()
        if kind in TIME_TYPES and name in table.traits.readable
    ]
    naming = f"if a column has the time of the INSERT, name it: {' or '.join(columns)}"
    otherwise = (
        "let your poller send those rows first, or accept an approximate order with"
        f" {_SETTING}={NO_TIME_COLUMN}"
    )
    return UnknownOrder(
        f"rows of {table.name} have been updated, and no column says in which order"
        " the unsent ones were written, so a key's events could arrive out of order",
        hint=f"{naming}; otherwise {otherwise}" if columns else otherwise,
    )
