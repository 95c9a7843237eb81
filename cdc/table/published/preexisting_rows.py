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
    """Add newly configured outbox tables to ``position``, and return the result.

    For each new table, the position records the xid at which publishing begins. Older
    rows are recorded as unpublished, so that pruning keeps them.

    Args:
        connection: a connection to the source database.
        position: the stored position.
        tables: the tables that the source already captures, with their oids.
        time_column: the column with a row's creation time.
        is_quiet: skips the check for open transactions that write to a table. Pass True
            if the source is certain to capture their rows, as a new slot is.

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

    The position treats every row of ``tables`` as accounted for. The previous consumer
    has delivered the rows that committed before the slot's LSN, and the slot will
    stream all later rows.
    """
    end = await next_transaction(connection)
    return covering(first, tables, whole=tables, next_xid=end).with_coverage(
        slot_takeover=SlotTakeover(first.identity.system_id, end)
    )
