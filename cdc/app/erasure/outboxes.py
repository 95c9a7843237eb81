"""Finds and deletes some aggregates' rows in the outboxes and their delayed tables.

An outbox has no index on its keys. So it is scanned once, for all keys, and every later
query selects by id. That also spares the rows that were written since, which the relay
may not have read yet.
"""

from collections.abc import Collection, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from typing import Final, NamedTuple
from uuid import UUID

from psycopg import sql

from cdc.app.erasure.ownership import Layout, Ownership
from cdc.audit.rows import RowReader
from cdc.delayed.catalog import DelayedTable, read_delayed_tables
from cdc.errors import RequirementMissing, SettingsError
from cdc.outbox.routes import route_of
from cdc.parking.entry import label
from cdc.table.catalog.tables import require_privileges
from cdc.table.snapshot.bounds import Bounds
from cdc.table.snapshot.query import OutboxTable, Selection, selected_rows
from cdc.table.snapshot.reader import open_snapshot
lazy from cdc.outbox import TableName
lazy from cdc.parking.outcomes import Outcomes
lazy from cdc.relay.config import RelayConfig
lazy from walferry_base.postgres import Connection

_PRIVILEGES: Final = ("SELECT", "DELETE")
_DELETE: Final = sql.SQL(
    "WITH gone AS (DELETE FROM {} AND {} RETURNING 1) SELECT count(*) FROM gone"
)
_ANY_LEFT: Final = sql.SQL("SELECT FROM {} AND {} LIMIT 1")
_OF_OTHERS: Final = sql.SQL("""
SELECT pg_catalog.concat({id}), {key}::text, pg_catalog.concat({event_type})
  FROM {rows} AND {has_key} AND ({has_type}) IS NOT TRUE
""")


class Row(NamedTuple):
    """An outbox row without its payload.

    Attributes:
        topic: empty if no event can be built from the row.
        verdict: what ``cdc audit`` would call it if the sink lacked its event.

    """

    table: TableName
    event_id: str
    key: str
    event_type: str
    topic: str
    xid: int
    verdict: str


class Delayed(NamedTuple):
    """A row of a table of delayed events."""

    table: TableName
    name: str
    key: str
    event_type: str


@dataclass(frozen=True, slots=True)
class Outboxes:
    """A relay's tables, and the aggregates to find in them. Use :meth:`describe`."""

    config: RelayConfig
    aggregate_type: str
    keys: list[str]
    ownership: Ownership
    _selection: Selection
    _layouts: dict[TableName, Layout]
    _delayed: list[DelayedTable]

    @classmethod
    async def describe(
        cls,
        connection: Connection,
        config: RelayConfig,
        aggregate_type: str,
        keys: Sequence[str],
    ) -> Outboxes:
        """Read the catalog; raise if the rows could not be found or deleted."""
        async with open_snapshot(connection, None) as snapshot:
            selection = await snapshot.select(config.source, config.mapping, Bounds())
        # A row that the publication leaves out has the person's data too.
        tables = [replace(table, row_filter=None) for table in selection.tables]
        layouts = {
            table.name: Layout.of(config.mapping, table.name, table.types)
            for table in tables
        }
        if all(table.types[layouts[table.name].key] == "uuid" for table in tables):
            keys = [*map(_as_printed, keys)]
        keys = list(dict.fromkeys(keys))
        ownership = Ownership(config.mapping, aggregate_type, keys)
        for table in tables:
            ownership.add_outbox(layouts[table.name], table.relation.columns)
        names = [name for name, one in layouts.items() if one.can_hold(aggregate_type)]
        if not names:
            raise SettingsError(
                f"no outbox has the aggregate type {aggregate_type}: without a column"
                f" for it, the type is the table's name, such as {tables[0].name.name}",
                hint="give that name, or set CDC_OUTBOX__COLUMNS__AGGREGATE_TYPE",
            )
        delayed = await read_delayed_tables(connection, names)
        selection = replace(selection, tables=tables)
        found = cls(
            config, aggregate_type, keys, ownership, selection, layouts, delayed
        )
        oids = [table.relation.oid or 0 for table in found._tables]
        oids += [table.oid for table in delayed]
        await require_privileges(connection, oids, privileges=_PRIVILEGES)
        return found

    async def rows(
        self,
        connection: Connection,
        outcomes: Outcomes,
        ids: Collection[str] | None = None,
    ) -> list[Row]:
        """Return the aggregates' rows; with ``ids``, only those with one of them."""
        selection = replace(self._selection, bounds=Bounds(ids=ids))
        reader = RowReader(connection, selection, self.config.mapping, outcomes)
        found, keys = [], self.ownership.keys
        async with open_snapshot(connection, None):
            for table in self._tables:
                theirs = sql.SQL("AND ") + self._is_theirs(self._layouts[table.name])
                async with aclosing(reader.read(table, theirs)) as chunks:
                    async for rows in chunks:
                        for row in rows:
                            sent = row.key or b""
                            # char(n) is sent with the padding that its cast drops.
                            key = keys.setdefault(sent, keys.get(sent.rstrip(), ""))
                            route = route_of(row.event) if row.event else ("", "")
                            facts = label(route[0].encode()), route[1], row.xid
                            found.append(
                                Row(
                                    table.name, row.event_id, key, *facts, row.if_absent
                                )
                            )
        return found

    async def look_up_others(
        self, connection: Connection, ids: Collection[str]
    ) -> None:
        """Tell ``ownership`` of other aggregates' rows with these ids and our keys."""
        for table in self._selection.tables if ids else ():
            layout = self._layouts[table.name]
            query = _OF_OTHERS.format(
                id=_column(table.id_column),
                key=_column(layout.key),
                event_type=_column(layout.event_type),
                rows=self._with_ids(table, ids),
                has_key=self._has_key(layout),
                has_type=self._has_type(layout),
            )
            for event_id, key, event_type in await connection.rows(query):
                name = label(event_type.encode())
                self.ownership.add_row(event_id, key, name, is_theirs=False)

    async def delete(self, connection: Connection, rows: Collection[Row]) -> None:
        """Delete these rows, unless retention has done so."""
        ids: dict[TableName, list[str]] = {}
        for row in rows:
            ids.setdefault(row.table, []).append(row.event_id)
        for table in (table for table in self._tables if table.name in ids):
            theirs = self._is_theirs(self._layouts[table.name])
            selected = self._with_ids(table, ids[table.name]), theirs
            ((count,),) = await connection.rows(_DELETE.format(*selected))
            if count < len(ids[table.name]) and await connection.rows(
                _ANY_LEFT.format(*selected)
            ):
                raise RequirementMissing(
                    f"{table.name} still has rows that DELETE should have removed",
                    hint="let its triggers allow the deletion, and repeat this",
                )

    async def delayed(
        self, connection: Connection, *, deletes: bool = False
    ) -> list[Delayed]:
        """Return the aggregates' delayed events, and delete them if asked to."""
        template = sql.SQL(
            "DELETE FROM {table} WHERE {theirs} RETURNING {columns}"
            if deletes
            else "SELECT {columns} FROM {table} WHERE {theirs}"
        )
        found = []
        for table in self._delayed:
            layout = self._layouts[table.outbox]
            columns = sql.SQL("due_name, {}::text, pg_catalog.concat({})")
            query = template.format(
                table=sql.Identifier(table.name.schema, table.name.name),
                theirs=self._is_theirs(layout),
                columns=columns.format(_column(layout.key), _column(layout.event_type)),
            )
            found += [Delayed(table.name, *row) for row in await connection.rows(query)]
        return found

    @property
    def _tables(self) -> list[OutboxTable]:
        return [
            table
            for table in self._selection.tables
            if self._layouts[table.name].can_hold(self.aggregate_type)
        ]

    def _with_ids(self, table: OutboxTable, ids: Collection[str]) -> sql.Composed:
        return selected_rows(table, replace(self._selection, bounds=Bounds(ids=ids)))

    def _is_theirs(self, layout: Layout) -> sql.Composed:
        return self._has_type(layout) + sql.SQL(" AND ") + self._has_key(layout)

    def _has_type(self, layout: Layout) -> sql.Composable:
        if layout.aggregate_type is None:
            return sql.Literal(layout.can_hold(self.aggregate_type))
        column = _column(layout.aggregate_type)
        return sql.SQL("{}::text = {}").format(column, self.aggregate_type)

    def _has_key(self, layout: Layout) -> sql.Composed:
        condition = sql.SQL("{}::text = ANY ({}::text[])")
        return condition.format(_column(layout.key), self.keys)


def _column(name: str | None) -> sql.Composable:
    return sql.NULL if name is None else sql.Identifier(name)


def _as_printed(key: str) -> str:
    with suppress(ValueError):
        return str(UUID(key))
    return key
