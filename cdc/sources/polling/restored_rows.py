"""Refuses a polled table whose rows have another cluster's ``txid``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from psycopg import sql

from cdc.errors import RequirementMissing
from cdc.sources.polling.outbox import identifier

if TYPE_CHECKING:
    from collections.abc import Iterable

    from cdc.outbox import TableName
    from slots.postgres import Connection

_IN_FUTURE: Final = sql.SQL("txid >= (SELECT pg_snapshot_xmax(pg_current_snapshot()))")


async def has_future_txid(connection: Connection, table: TableName) -> bool:
    """Return whether a row has a txid that this cluster has yet to assign."""
    query = sql.SQL("SELECT FROM {} WHERE {} LIMIT 1")
    return bool(await connection.rows(query.format(identifier(table), _IN_FUTURE)))


async def refuse_restored_rows(
    connection: Connection, tables: Iterable[TableName]
) -> None:
    """Raise RequirementMissing for rows whose txid this cluster has yet to assign.

    Polling would select them once the cluster's xid counter reaches their txid, however
    much later that is. Until then, neither a replay nor a gap can include them.
    """
    for table in tables:
        if await has_future_txid(connection, table):
            reset = sql.SQL("UPDATE {} SET txid = '0' WHERE {};")
            raise RequirementMissing(
                f"{table} has restored rows with the txid of another cluster: polling"
                " would publish them again",
                hint="run this, then repeat the command:"
                f" {reset.format(identifier(table), _IN_FUTURE).as_string()}",
            )
