"""Refuses to add a table to a polling relay that would omit some of its rows.

Polling publishes every row of an added table that has a ``txid``. The rows from before
that column was added have none.
"""

from psycopg import sql

from cdc.sources.polling.queries import poll_table
from cdc.sources.polling.queries.outbox import identifier
from cdc.table.catalog.tables import Table, read_tables
from cdc.table.requirements.snapshot_choice import filled_addition, may_have_rows
from cdc.table.requirements.tables import is_table
from walferry_base.errors import PermissionDenied, ServerRefused
lazy from cdc.relay.config import RelayConfig
lazy from walferry_base.postgres import Connection


async def refuse_filled_additions(connection: Connection, config: RelayConfig) -> None:
    """Raise EarlierRows if a table that is new to the relay has rows without a txid.

    A renamed table keeps its oid, and a rebuilt one its name, so neither counts.
    """
    if not config.refuses_added_rows:
        return
    polled = await _polled_tables(connection, config)
    if not polled:
        return
    oids = set(polled.values())
    tables = await read_tables(connection, config.source.tables, "")
    for table in filter(is_table, tables):
        is_new = table.oid not in oids and str(table.table_name) not in polled
        if is_new and await _lacks_txids(connection, table):
            raise filled_addition(table.table_name, "may have rows without a txid")


async def _polled_tables(connection: Connection, config: RelayConfig) -> dict[str, int]:
    """Return the oids of the tables in the relay's newest poll, by name."""
    table = await poll_table.find(connection, config)
    if table is None:
        return {}
    query = sql.SQL("SELECT tables FROM {} WHERE name = {} ORDER BY first DESC LIMIT 1")
    try:
        row = await connection.row(query.format(identifier(table), config.name))
    except PermissionDenied:  # the role has yet to get its grants
        return {}
    return dict(row[0]) if row else {}


async def _lacks_txids(connection: Connection, table: Table) -> bool:
    query = sql.SQL("SELECT FROM {} WHERE txid = '0' LIMIT 1")
    try:
        return bool(await connection.rows(query.format(identifier(table.table_name))))
    except ServerRefused:  # also if the column is still missing
        return await may_have_rows(connection, table)
