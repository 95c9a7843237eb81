"""Reads which transactions have attached tables to a partitioned outbox."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from psycopg import sql

from cdc.position import PartitionTrees
from cdc.table.catalog.xid_sql import SNAPSHOT_XMAX, full_xid

if TYPE_CHECKING:
    from collections.abc import Iterable

    from slots.postgres import Connection

WAS_ATTACHED: Final = sql.SQL("""NOT EXISTS (
    SELECT FROM pg_catalog.pg_attribute own
      JOIN pg_catalog.pg_attribute system USING (attrelid)
     WHERE attrelid = i.inhrelid AND own.attnum > 0 AND system.attnum = -1
       AND own.xmin = system.xmin AND own.cmin = system.cmin OFFSET 0)""")
"""Whether the partition of ``pg_inherits`` row ``i`` was a table of its own before.

ATTACH PARTITION updates the pg_attribute rows of user columns only, whereas CREATE
TABLE ... PARTITION OF writes them and those of the system columns in one command. If a
table was created and attached in one transaction, only the command ids differ, and WAL
replay or a rolled-back change of these rows can make them equal.
"""

ADDED_BY: Final = full_xid(sql.SQL("i.xmin"))
"""The transaction that wrote ``pg_inherits`` row ``i``."""

# Unlike pg_partition_tree, this takes no locks, and so never waits for a migration.
_TREES: Final = sql.SQL("""
WITH RECURSIVE tree (root, relid, xid, was_attached) AS (
    SELECT oid, oid, NULL::int8, false FROM pg_catalog.pg_class
     WHERE oid = ANY (%s::oid[]) AND relkind = 'p'
     UNION ALL
    SELECT root, i.inhrelid, {added_by}, {was_attached}
      FROM tree JOIN pg_catalog.pg_inherits i ON i.inhparent = relid)
SELECT pg_catalog.pg_snapshot_xmin(pg_catalog.pg_current_snapshot())::text::int8,
       {xmax}, root::int8, pg_catalog.array_remove(pg_catalog.array_agg(xid), NULL),
       COALESCE(pg_catalog.array_agg(xid) FILTER (WHERE was_attached), '{{}}')
  FROM tree GROUP BY root
""").format(was_attached=WAS_ATTACHED, added_by=ADDED_BY, xmax=SNAPSHOT_XMAX)


async def read_partition_trees(
    connection: Connection, tables: Iterable[int]
) -> PartitionTrees | None:
    """Return the attachments of these tables; None if none of them is partitioned."""
    rows = await connection.rows(_TREES, [list(tables)])
    if not rows:
        return None
    xmin, xmax, *_ = rows[0]
    added_by = {root: added for _, _, root, added, _ in rows}
    attached_by = {xid for *_, attached in rows for xid in attached}
    return PartitionTrees(xmin, xmax, added_by, attached_by)
