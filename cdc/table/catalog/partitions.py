"""The tables that hold an outbox's rows: itself, or its partitions."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from psycopg import sql

from cdc.outbox import TableName
from cdc.table.catalog.xid_sql import full_xid

if TYPE_CHECKING:
    from slots.postgres import Connection

# A bound is a time only where the parent is partitioned by a single column of such a
# type: of a partition that is divided further the leaves have bounds of their own.
#
# ATTACH updates every row of pg_attribute but those of the system columns, whereas
# CREATE TABLE ... PARTITION OF writes them all in one command. A rewrite gives a table
# another file, and its rows a new xmin.
_PARTITIONS: Final = sql.SQL("""
SELECT (SELECT nspname::text FROM pg_catalog.pg_namespace WHERE oid = c.relnamespace)
           AS schema,
       c.relname::text AS name, c.oid::int8 AS oid,
       %(root)s::int8 AS root,
       COALESCE((SELECT pg_catalog.max({transaction})
                   FROM pg_catalog.pg_partition_ancestors(c.oid) AS a
                   JOIN pg_catalog.pg_inherits i ON i.inhrelid = a.relid), 0)
           AS attached,
       (pg_catalog.pg_stat_get_tuples_updated(c.oid) > 0 OR c.relfilenode <> c.oid)
       AND EXISTS (
           SELECT FROM pg_catalog.pg_partition_ancestors(c.oid) AS a
            WHERE a.relid <> %(root)s::oid AND NOT EXISTS (
                SELECT FROM pg_catalog.pg_attribute own
                  JOIN pg_catalog.pg_attribute system USING (attrelid)
                 WHERE attrelid = a.relid AND own.attnum > 0 AND system.attnum = -1
                   AND own.xmin = system.xmin AND own.cmin = system.cmin))
           AS is_changed,
       (SELECT bound[1]
          FROM pg_catalog.pg_inherits i
          JOIN pg_catalog.pg_partitioned_table p ON p.partrelid = i.inhparent
          JOIN pg_catalog.pg_attribute a
            ON a.attrelid = p.partrelid AND a.attnum = p.partattrs[0]
          JOIN pg_catalog.pg_type y ON y.oid = a.atttypid,
               pg_catalog.regexp_match(
                   pg_catalog.pg_get_expr(c.relpartbound, c.oid),
                   $$ TO \\('([^']+)'\\)$$) AS bound
         WHERE i.inhrelid = c.oid AND c.oid <> %(root)s::oid
           AND p.partstrat = 'r' AND p.partnatts = 1
           AND y.typname IN ('timestamptz', 'timestamp', 'date')) AS upper,
       c.reltuples::int8 AS row_estimate,
       pg_catalog.pg_has_role(c.relowner, 'USAGE') AS may_drop,
       pg_catalog.has_any_column_privilege(c.oid, 'UPDATE') AS may_lock,
       CURRENT_USER::text AS role
  FROM (SELECT relid FROM pg_catalog.pg_partition_tree(%(root)s::oid) WHERE isleaf
         UNION SELECT %(root)s::oid) AS t,
       LATERAL (SELECT * FROM pg_catalog.pg_class WHERE oid = t.relid OFFSET 0) AS c
 WHERE c.relkind <> 'p'
 ORDER BY upper NULLS LAST, 2
""").format(transaction=full_xid(sql.SQL("i.xmin")))


@dataclass(frozen=True, slots=True, kw_only=True)
class Partition:
    """A partition, or a table that has none; and what our role may do with it.

    Attributes:
        root: the oid of the table that it is a partition of, or its own.
        attached: the transaction that made it a partition, or one above it; 0 for any
            other table. Rows of older ones may come from before.
        is_changed: it existed before it was attached, and has been updated or
            rewritten, so ``xmin`` no longer tells which rows it brought along.
        upper: its upper bound as text, where it is a partition by time; None for one
            without an end (DEFAULT, MAXVALUE) and for any other table.
        row_estimate: of the server's statistics.
        may_lock: single rows.
        role: ours.

    """

    schema: str
    name: str
    oid: int
    root: int
    attached: int
    is_changed: bool
    upper: str | None
    row_estimate: int
    may_drop: bool
    may_lock: bool
    role: str

    @property
    def table_name(self) -> TableName:
        """The name with its schema."""
        return TableName(self.schema, self.name)


async def read_partitions(connection: Connection, table: int) -> list[Partition]:
    """Return what holds the rows of a table, by its oid; the oldest bound first."""
    return await connection.records(Partition, _PARTITIONS, {"root": table})
