"""Determines which rows of a table predate the relay, and so are unpublished."""

import time
from collections.abc import Collection, Mapping

import structlog

from cdc.position import (
    Position,
    covering,
    rows_before_takeover,
    uncovered_tables,
    with_attachments,
)
from cdc.position.gaps import has_earlier_rows
from cdc.position.record.coverage import SlotTakeover
from cdc.position.record.losses import RowsBeforeStart
from cdc.table.catalog.partition_trees import read_partition_trees
from cdc.table.catalog.server_state import (
    is_empty,
    latest_of,
    next_transaction,
)
from cdc.table.catalog.writers import is_written_to
lazy from cdc.outbox import TableName
lazy from walferry_base.postgres import Connection

_log = structlog.get_logger("cdc.relay")


async def cover(
    connection: Connection,
    position: Position,
    tables: Mapping[TableName, int],
    time_column: str,
    *,
    is_quiet: bool = False,
    publication: str | None = None,
) -> Position:
    """Return ``position`` with a starting point for each newly added outbox table.

    The starting point is the xid from which the relay publishes the table's rows. Rows
    that were already in the table count as unpublished, so pruning keeps them.

    Args:
        connection: a connection to the source database.
        position: the relay's stored position.
        tables: the outbox tables and their oids. The slot or the polling source must
            already be set up to read new rows from these tables.
        time_column: the column with a row's creation time.
        is_quiet: True if the relay is certain to receive the rows of transactions that
            are still open, as it is with a new slot. The search for such transactions
            is then skipped.
        publication: the publication that the relay reads, if any. Rows that its row
            filter excludes, such as those of other shards, are not this relay's.

    """
    # This comes first: a table that is empty now may receive a loaded partition.
    trees = await read_partition_trees(connection, tables.values())
    beginning = uncovered_tables(position, tables.values())
    whole, latest = set(), {}
    for table, oid in tables.items():
        if oid not in beginning:
            continue
        is_idle = is_quiet or not await is_written_to(connection, oid)
        if is_idle and await is_empty(connection, table, publication):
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
    """Return the initial position for a relay that takes over another tool's slot.

    The result is a copy of ``first`` that marks no existing row of ``tables`` as
    missed. The other tool, such as Debezium, has delivered the rows that committed
    before the slot's LSN. The relay will receive all later rows from the slot.
    """
    end = await next_transaction(connection)
    return covering(first, tables, whole=tables, next_xid=end).with_coverage(
        slot_takeover=SlotTakeover(first.identity.system_id, end)
    )


def reporting_earlier_rows(first: Position) -> Position:
    """Return a first position that raises an alarm if it leaves out earlier rows.

    ``cdc init`` asks about those rows, but a migration that has replaced it does not.
    """
    if not has_earlier_rows(first):
        return first
    now_ms = time.time_ns() // 1_000_000
    return first.with_losses(rows_before_start=RowsBeforeStart(now_ms))


def warn_of_leftover_takeover(position: Position) -> None:
    """Warn that ``CDC_SLOT__TAKEOVER`` is set, unless it has rows to take over."""
    if not rows_before_takeover.has_inherited_rows(position):
        _log.warning(
            "settings_warning",
            reason=rows_before_takeover.LEFTOVER,
            remedy=rows_before_takeover.LEFTOVER_REMEDY,
        )


def warn_of_inherited_rows(position: Position) -> None:
    """Warn if the operator has yet to say whether the rows found were published."""
    if rows_before_takeover.has_inherited_rows(position):
        _log.warning(
            "rows_not_in_stream",
            reason=rows_before_takeover.REASON,
            remedy=rows_before_takeover.REMEDY,
        )
