"""Finds :mod:`cdc.position.rows_before_incident` in the outbox's partitions."""

from cdc.table.catalog.partitions import read_partitions
from cdc.table.snapshot.bounds import Older
lazy from cdc.position.record.coverage import OlderRows
lazy from walferry_base.postgres import Connection


async def older_filter(connection: Connection, older: OlderRows) -> Older | None:
    """Return the filter that matches these rows; None if there are none."""
    gaps = {
        partition.oid: table.gaps
        for table in older.covered
        for partition in await read_partitions(connection, table.table)
    }
    return Older(gaps, older.below) if gaps else None
