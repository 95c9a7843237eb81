"""Determines which rows of a table predate the relay, and so are unpublished."""

from __future__ import annotations

from typing import TYPE_CHECKING

from cdc.position import Position, covering, uncovered_tables, with_attachments
from cdc.position.record.coverage import SlotTakeover
from cdc.table.catalog.partition_trees import read_partition_trees
from cdc.table.catalog.server_state import (
    is_empty,
    is_written_to,
    latest_of,
    next_transaction,
)

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from cdc.outbox import TableName
    from slots.postgres import Connection


async def cover(
    connection: Connection,
    position: Position,
    tables: Mapping[TableName, int],
    time_column: str,
    *,
    is_quiet: bool = False,
) -> Position:
    """Return the position with the xid from which each table's rows are published.

    The older rows of a newly added table are recorded as not published, so that pruning
    keeps them.

    Args:
        connection: a connection to the source database.
        position: the stored position.
        tables: the tables that the source already captures, with their oids.
        time_column: the column with a row's creation time.
        is_quiet: open transactions need not be checked, because the source will capture
            all their rows.

    """
    # This comes first: a table that is empty now may receive a loaded partition.
    trees = await read_partition_trees(connection, tables.values())
    beginning = uncovered_tables(position, tables.values())
    whole, latest = set(), {}
    for table, oid in tables.items():
        if oid not in beginning:
            continue
        is_idle = is_quiet or not await is_written_to(connection, oid)
        if is_idle and await is_empty(connection, table):
            whole.add(oid)
            continue
        newest = await latest_of(connection, table, time_column)
        if newest is not None:
            latest[oid] = newest
    covered = covering(
        position,
        tables.values(),
        whole=whole,
        next_xid=await next_transaction(connection),
        latest=latest,
    )
    return with_attachments(covered, trees)


async def take_over(
    connection: Connection, first: Position, tables: Collection[int]
) -> Position:
    """Return the first position for a slot taken over from another consumer.

    It marks no row of ``tables`` as possibly missed: the previous consumer has
    delivered the rows before the slot's LSN, and the stream has all the others.
    """
    end = await next_transaction(connection)
    return covering(first, tables, whole=tables, next_xid=end).with_coverage(
        slot_takeover=SlotTakeover(first.identity.system_id, end)
    )
