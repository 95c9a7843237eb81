"""Outbox rows as the events that they should have become, in bounded memory."""

from __future__ import annotations

from contextlib import aclosing
from typing import TYPE_CHECKING, Final, NamedTuple

from psycopg import sql

from cdc.audit.compare import Verdict
from cdc.errors import MappingError
from cdc.parking.entry import Outcome
from cdc.retention import unpublished_in
from cdc.table.catalog.row_transactions import COMMIT_TIME, ROW_XID
from cdc.table.snapshot.query import in_a_gap, selected_rows
from cdc.table.snapshot.row_cursor import pieces

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from cdc.outbox import Event, EventMapping, RowMapper
    from cdc.parking.outcomes import Outcomes
    from cdc.table.snapshot.query import OutboxTable, Selection
    from cdc.table.snapshot.row_cursor import Values
    from slots.postgres import Connection

_ALL: Final = sql.SQL("")
_IF_ABSENT: Final = {
    Outcome.PUBLISHED: Verdict.MISSING.value,
    Outcome.UNKNOWN: Verdict.UNPROVEN.value,
    Outcome.PENDING: Verdict.PENDING.value,
    Outcome.PARKED: Verdict.PARKED.value,
    Outcome.SKIPPED: Verdict.SKIPPED.value,
    Outcome.DISCARDED: Verdict.DISCARDED.value,
}


class TableRow(NamedTuple):
    """One row.

    Attributes:
        event: None if the row cannot be mapped.
        xid: the full id of the transaction that last wrote it.
        time_ms: it was not committed earlier, as far as the table tells.
        if_absent: its verdict if the sink has no record of it.

    """

    event_id: str
    key: bytes | None
    event: Event | None
    xid: int
    time_ms: int | None
    if_absent: str


class RowReader:
    """Reads selected rows over a connection that has a snapshot open."""

    def __init__(
        self,
        connection: Connection,
        selection: Selection,
        mapping: EventMapping,
        outcomes: Outcomes,
    ) -> None:
        self._connection = connection
        self._selection = selection
        self._mapping = mapping
        self._outcomes = outcomes

    async def read(
        self, table: OutboxTable, suffix: sql.Composable = _ALL
    ) -> AsyncGenerator[list[TableRow], None]:
        """Yield a table's rows, unsorted; ``suffix`` continues the WHERE clause."""
        connection, position = self._connection, self._outcomes.position
        oids = [table.relation.oid or 0]
        gaps = await unpublished_in(connection, position, oids) if position else {}
        columns = [sql.Identifier(column.name) for column in table.relation.columns]
        facts = ROW_XID, self._time_ms(table), in_a_gap(table, gaps)
        query = sql.SQL("SELECT {} FROM {} {}").format(
            sql.SQL(", ").join([*columns, *facts]),
            selected_rows(table, self._selection),
            suffix,
        )
        mapper = self._mapping.bind(table.relation, table.name)
        async with aclosing(pieces(connection, query.as_bytes(connection))) as chunks:
            async for rows in chunks:
                yield [self._mapped(mapper, values) for values in rows]

    def _mapped(self, mapper: RowMapper, values: Values) -> TableRow:
        mapped, (digits, time_ms, gap) = values[:-3], values[-3:]
        try:
            event = mapper.replayed(mapped, run_id="audit", now_ms=0)
            event_id, key = event.event_id, event.key
        except MappingError:
            event = None
            event_id, key = mapper.id_and_key(mapped)
        xid = int(digits or 0)
        outcome = self._outcomes.of(event_id, key, xid=xid, is_in_gap=gap == b"t")
        if_absent = _IF_ABSENT[outcome]
        if event is None and outcome is Outcome.PUBLISHED:
            if_absent = Verdict.UNMAPPABLE.value
        fields = event_id, key, event, xid, int(time_ms) if time_ms else None, if_absent
        return tuple.__new__(TableRow, fields)  # half the cost of the constructor

    def _time_ms(self, table: OutboxTable) -> sql.Composed:
        """Return the earliest of a row's times: an update moves its commit time."""
        times: list[sql.Composable] = [sql.SQL("'infinity'::timestamptz")]
        if self._selection.tracks_commits:
            times.append(COMMIT_TIME)
        if table.time_column is not None:
            column = sql.Identifier(table.time_column)
            local = sql.SQL("pg_catalog.timezone({}::text, {}::timestamp)")
            zoned = [local.format(zone, column) for zone in table.zones.possible]
            times += zoned or [column]
        return sql.SQL(
            "CASE WHEN {0} BETWEEN 'epoch' AND pg_catalog.clock_timestamp()"
            " THEN pg_catalog.floor(pg_catalog.date_part('epoch', {0}) * 1000)::int8"
            " END"
        ).format(sql.SQL("LEAST({})").format(sql.SQL(", ").join(times)))
