"""Queries the catalog for signs that a slot belongs to another consumer.

:mod:`cdc.position.slot_use` evaluates them. The queries need no special privileges.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final

from cdc.position.slot_use import OutboxTable, PublishedTables, SlotActivity, SlotUse
from cdc.table.catalog.identity import read_catalog

if TYPE_CHECKING:
    from cdc.table.catalog.source_config import SourceConfig
    from slots.postgres import Connection

# Unlike other consumers, a relay holds an advisory lock on its replication connection.
_SLOTS: Final = """
SELECT s.slot_name::text, s.plugin::text,
       s.active OR COALESCE(
           (SELECT total_txns > 0 FROM pg_catalog.pg_stat_replication_slots
             WHERE slot_name = s.slot_name), false),
       s.active AND EXISTS (SELECT FROM pg_catalog.pg_locks
                             WHERE locktype = 'advisory' AND pid = s.active_pid)
  FROM pg_catalog.pg_replication_slots s
 WHERE s.database = pg_catalog.current_database() AND NOT s.temporary
"""
# The age of a frozen catalog row can be negative.
_IS_OLDER: Final = """NOT BETWEEN 0 AND (
    SELECT COALESCE(pg_catalog.age(catalog_xmin), -1)
      FROM pg_catalog.pg_replication_slots WHERE slot_name = %(slot)s)"""
_PUBLICATIONS: Final = f"""
SELECT p.pubname::text,
       ARRAY(SELECT prrelid::int8 FROM pg_catalog.pg_publication_rel
              WHERE prpubid = p.oid),
       p.puballtables OR EXISTS (
           SELECT FROM pg_catalog.pg_depend d
            WHERE d.refclassid = p.tableoid AND d.refobjid = p.oid
              AND d.classid <> 'pg_catalog.pg_publication_rel'::regclass),
       pg_catalog.age(p.xmin) {_IS_OLDER}
  FROM pg_catalog.pg_publication p
"""  # noqa: S608 - made of constants
# Another service may map other columns, so a table's name counts too. The catalog row
# of a system column dates from the table's creation. pg_partition_tree() and
# pg_relation_size() would wait for a table that a migration has locked.
_TABLES: Final = f"""
SELECT c.oid::int8, n.nspname::text, c.relname::text, c.oid = ANY (%(ours)s::oid[]),
       pg_catalog.age(a.xmin) {_IS_OLDER},
       EXISTS (WITH RECURSIVE part (oid) AS (
                   SELECT c.oid
                    UNION SELECT inhrelid FROM part, LATERAL (
                          SELECT inhrelid FROM pg_catalog.pg_inherits
                           WHERE inhparent = part.oid AND c.relkind = 'p' OFFSET 0) i)
               SELECT FROM part
                WHERE pg_catalog.pg_stat_get_tuples_inserted(part.oid) > 0
                   OR CASE WHEN part.oid = ANY (ARRAY(
                               SELECT relation FROM pg_catalog.pg_locks
                                WHERE mode = 'AccessExclusiveLock' AND relation > 0))
                           THEN (SELECT relpages FROM pg_catalog.pg_class
                                  WHERE oid = part.oid)
                           ELSE pg_catalog.pg_relation_size(part.oid) END > 0)
  FROM pg_catalog.pg_class c
  JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace,
       LATERAL (SELECT xmin FROM pg_catalog.pg_attribute
                 WHERE attrelid = c.oid AND attnum = -1 OFFSET 0) AS a
 WHERE c.oid = ANY (%(ours)s::oid[])
    OR c.relkind IN ('r', 'p') AND c.relpersistence = 'p' AND NOT c.relispartition
   AND n.nspname !~ '^pg_' AND (c.relname ~* 'out_?box$' OR NOT EXISTS (
           SELECT FROM pg_catalog.jsonb_array_elements(%(columns)s::jsonb) AS g (names)
            WHERE NOT EXISTS (SELECT FROM pg_catalog.pg_attribute
                               WHERE attrelid = c.oid AND g.names ? attname OFFSET 0)))
 ORDER BY 2, 3
"""  # noqa: S608 - made of constants


async def read_slot_use(connection: Connection, config: SourceConfig) -> SlotUse | None:
    """Return the facts about who uses the configured slot; None if it is missing."""
    slots = {row[0]: SlotActivity(*row) for row in await connection.rows(_SLOTS)}
    slot = slots.pop(config.slot, None)
    if slot is None:
        return None
    asked = {
        "slot": config.slot,
        "ours": [one.oid for one in (await read_catalog(connection, config)).tables],
        "columns": json.dumps(config.required_columns),
    }
    return SlotUse(
        slot=slot,
        other_slots=list(slots.values()),
        publication=config.publication if config.uses_publication else None,
        publications=[
            PublishedTables(*row) for row in await connection.rows(_PUBLICATIONS, asked)
        ],
        tables=[OutboxTable(*row) for row in await connection.rows(_TABLES, asked)],
    )
