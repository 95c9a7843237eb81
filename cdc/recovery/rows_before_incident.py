"""Builds the filter by which a recovery leaves out rows that predate its incident.

For example, an outbox has rows with xids up to 500 when ``cdc init`` runs, and its slot
is lost at xid 9,000. The first rows are unproven like the missed ones, but an old
poller may have published them, so only ``--all`` replays them.

:mod:`cdc.position.rows_before_incident` finds such ranges for each table. A query sees
the oid of a row's partition, so this repeats them for each partition.
"""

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
