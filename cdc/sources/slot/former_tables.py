"""What a stream does with the tables that the relay read before its current ones."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from cdc.errors import StreamLost
from cdc.outbox import TableName
from cdc.position.identity import Comparison, Verdict
from cdc.relay.ownership import name_taken
from cdc.table.catalog.identity import read_catalog, read_names
from cdc.table.catalog.partitions import read_partitions
from cdc.wal import wal2json

if TYPE_CHECKING:
    from collections.abc import Mapping

    from cdc.position import Position
    from cdc.position.record import TableIdentity
    from cdc.relay.leadership import RelayConfig
    from cdc.table.catalog.source_config import SourceConfig, SourceInfo
    from cdc.wal.changes import Begin, Relation
    from slots.postgres import Connection


@dataclass(frozen=True, slots=True)
class FormerTables:
    """The former tables that still exist, by the names that their rows have in the WAL.

    Attributes:
        replaced: maps each partition of a replaced table to its successor. Their
            waiting rows are still due, and wal2json does not name their parent.
        left: the tables that the relay has moved away from. If one gets an event after
            all, this may be a second service, which must not confirm past it.

    """

    config: RelayConfig
    position: Position | None
    replaced: Mapping[TableName, TableName] = field(default_factory=dict)
    left: Mapping[TableName, TableIdentity] = field(default_factory=dict)

    def wal2json_options(self, info: SourceInfo) -> dict[str, str]:
        """Return the options that stream the current tables and the former ones."""
        tables = (*self.config.source.tables, *self.replaced, *self.left)
        # wal2json filters by leaf partition, whose names are not known in advance.
        names = [] if info.partitioned else [(one.schema, one.name) for one in tables]
        return wal2json.options(names)

    def check_insert(self, relation: Relation, begun: Begin | None) -> None:
        """Raise NameTaken for a new row of a table that the relay has left."""
        table = self.left.get(TableName(relation.schema, relation.name))
        position = self.position
        if table and begun and position and begun.commit_lsn >= position.end_lsn:
            found = Comparison(Verdict.FOREIGN, f"used to read {table.name}", (table,))
            raise name_taken(self.config, found, "that table still gets events")


async def read_former_tables(
    connection: Connection, config: RelayConfig, position: Position | None
) -> FormerTables:
    """Look up the former tables of a position."""
    former = position.identity.former_tables if position else ()
    if not former:
        return FormerTables(config, position)
    names = await read_names(connection, former)
    configured = {str(table): table for table in config.source.tables}
    replaced: dict[TableName, TableName] = {}
    left: dict[TableName, TableIdentity] = {}
    for table in (one for one in former if one.oid in names):
        root = names[table.oid]
        leaves = {p.table_name for p in await read_partitions(connection, table.oid)}
        if table.name in configured:
            replaced |= dict.fromkeys(leaves - {root}, configured[table.name])
        else:
            left |= dict.fromkeys({root, *leaves}, table._replace(name=str(root)))
    return FormerTables(config, position, replaced, left)


async def require_same_tables(
    connection: Connection, source: SourceConfig, info: SourceInfo
) -> None:
    """End the session if a table was replaced; the next start says what to do."""
    catalog = await read_catalog(connection, source)
    for name, table in zip(source.tables, catalog.tables, strict=True):
        if table.oid not in (0, info.tables[name]):
            raise StreamLost(f"table {name} was replaced by a table of the same name")
