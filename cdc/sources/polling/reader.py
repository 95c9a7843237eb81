"""Reads the rows of a poll in order, with one COPY and in bounded memory."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from psycopg import generators, pq, sql
from psycopg.errors import error_from_result

from cdc.sources.polling.messages import insert_prefix
from cdc.sources.polling.outbox import (
    GROUP,
    PLANNER,
    PolledTable,
    rows_between,
    snapshot,
    union_all,
)
from slots.postgres import SCAN_LIMIT_S, Target, translated
from slots.postgres.connecting import connect_pooled

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Sequence

    from psycopg.pq.abc import PGresult

    from cdc.sources.polling.poll import Poll
    from slots.postgres.pooled import PooledConnection

PIECE_BYTES: Final = 256 << 10

_FEW_TABLES: Final = 8
"""With more tables, first ask which have new rows, to save planning time."""

_FILE_HEADER_BYTES: Final = 19
_TRAILER_BYTES: Final = 2

# Transactions are ordered by their last insert. Only their summaries are sorted, and
# OFFSET 0 keeps the planner from joining in a way that would sort the payloads. The
# first statement locks the tables: COPY takes its snapshot before its locks, so it
# would see no rows in a table that was rewritten while it waited.
_READ: Final = """
SELECT FROM ({tables}) AS locked LIMIT 0;
COPY (
SELECT t.head || o.message
  FROM (SELECT txid, last, relids,
               int8send(total::int8) || int8send(upto::int8) || int8send(events)
               || int4send(lead) || xidsend(txid::xid) AS head
          FROM (SELECT txid, max(seq) AS last, count(*) AS events,
                       {relids} AS relids,
                       sum(count(*)) OVER (ORDER BY max(seq), txid) AS upto,
                       sum(count(*)) OVER () AS total,
                       greatest(0, max(max(
                           (xmin::text::int8 - txid::xid::text::int8)::bit(32)::int4)
                           FILTER (WHERE xmin <> txid::xid)) OVER ()) AS lead
                  FROM ({rows}) AS polled GROUP BY txid) AS counted
         WHERE upto > {done} OR upto = total ORDER BY last, txid OFFSET 0) AS t,
       LATERAL ({messages} OFFSET 0) AS o
 ORDER BY t.last, t.txid, o.seq
) TO STDOUT (FORMAT binary)
"""
_LOCK: Final = sql.SQL("SELECT FROM {}")
_MESSAGES: Final = """
SELECT seq, {message} AS message
  FROM (SELECT r.seq, {values} FROM {table} AS r
         WHERE r.txid = t.txid AND (t.relids IS NULL OR {oid} = ANY (t.relids))
        OFFSET 0) AS v
"""
# With several tables, a transaction's rows are only looked up in those that it wrote.
_RELIDS: Final = sql.SQL("array_agg(DISTINCT relid)")
_ONLY_TABLE: Final = sql.SQL("NULL::int8[]")
_GROUPED: Final = sql.SQL(
    "SELECT * FROM ({} OFFSET 0) AS grouped WHERE t.relids && {}::int8[]"
)
_WRITTEN: Final = sql.SQL("SELECT DISTINCT relid FROM ({}) AS polled")
# concat() calls the type's output function, as a walsender does; a cast may not.
_VALUE: Final = "CASE num_nulls(r.{0}) WHEN 0 THEN textsend(concat(r.{0})) END AS {1}"
_CELL: Final = "coalesce('t' || int4send(length({0})) || {0}, 'n')"


class PollReader:
    """Reads polls on a separate connection, which it closes to abandon a COPY."""

    def __init__(self, target: Target) -> None:
        self._target = target
        self._connection: PooledConnection | None = None
        self._messages: dict[int, sql.SQL] = {}

    async def rows(
        self, poll: Poll, tables: Sequence[PolledTable], done: int
    ) -> AsyncGenerator[list[memoryview], None]:
        """Yield a poll's rows in chunks, resuming after its first ``done`` events.

        Only whole transactions are skipped, and never the last one, so the caller must
        drop the remaining duplicates. The server holds a snapshot and table locks until
        the generator is exhausted or closed.
        """
        connection = await self._connected()
        if len(tables) > _FEW_TABLES:
            rows = rows_between(tables, poll.prev, snapshot(poll.now))
            found = await connection.script(_WRITTEN.format(rows).as_bytes(connection))
            written = {oid for (oid,) in found}
            tables = [table for table in tables if table.oid in written] or tables[:1]
        query = sql.SQL(_READ).format(
            relids=_RELIDS if len(tables) > 1 else _ONLY_TABLE,
            tables=union_all([_LOCK.format(table.source) for table in tables]),
            rows=rows_between(tables, poll.prev, snapshot(poll.now)),
            done=done,
            messages=self._all_messages(tables),
        )
        pgconn = connection.pgconn
        try:
            with translated():
                pgconn.send_query(connection.with_settings(query.as_bytes(connection)))
                _raise_errors(await connection.wait(generators.execute(pgconn)))
                header, is_last = _FILE_HEADER_BYTES, False
                while not is_last:
                    piece, is_last = await _piece(connection, header)
                    header = 0
                    yield piece
        finally:
            if pgconn.transaction_status != pq.TransactionStatus.IDLE:
                await self.close()

    async def close(self) -> None:
        """Close the connection; the next read opens another."""
        connection, self._connection = self._connection, None
        if connection is not None:
            await connection.close()

    async def _connected(self) -> PooledConnection:
        if self._connection is None:
            self._connection = await connect_pooled(self._target)
            self._connection.limit_s = SCAN_LIMIT_S
            limit = {"statement_timeout": f"{SCAN_LIMIT_S:g}s"}
            await self._connection.configure(PLANNER | limit)
        return self._connection

    def _all_messages(self, tables: Sequence[PolledTable]) -> sql.Composable:
        if len(tables) <= GROUP:
            return union_all([self._messages_of(table) for table in tables])
        groups = [tables[at : at + GROUP] for at in range(0, len(tables), GROUP)]
        return sql.SQL(" UNION ALL ").join(
            _GROUPED.format(self._all_messages(group), [table.oid for table in group])
            for group in groups
        )

    def _messages_of(self, table: PolledTable) -> sql.SQL:
        if table.oid not in self._messages:
            text = _insert_messages(table).as_string(self._connection)
            self._messages[table.oid] = sql.SQL(text)
        return self._messages[table.oid]


def _insert_messages(table: PolledTable) -> sql.Composed:
    """Return the query that encodes one transaction's rows as Insert messages."""
    names = [
        (sql.Identifier(name), sql.Identifier(f"c{index}"))
        for index, (name, _) in enumerate(table.columns)
    ]
    prefix = sql.Literal(insert_prefix(table.oid, len(names)))
    cells = [sql.SQL(_CELL).format(alias) for _, alias in names]
    return sql.SQL(_MESSAGES).format(
        message=sql.SQL(" || ").join([prefix, *cells]),
        values=sql.SQL(", ").join(sql.SQL(_VALUE).format(*pair) for pair in names),
        table=table.source,
        oid=table.oid,
    )


async def _piece(
    connection: PooledConnection, header: int
) -> tuple[list[memoryview], bool]:
    """Return the next rows of a binary COPY, and whether it has ended."""
    pgconn, size_bytes = connection.pgconn, 0
    rows: list[memoryview] = []
    while size_bytes < PIECE_BYTES:
        length, row = pgconn.get_copy_data(1)
        if length == 0:
            pgconn.consume_input()
            length, row = pgconn.get_copy_data(1)
        if length < 0:
            _raise_errors(await connection.wait(generators.fetch_many(pgconn)))
            return rows, True
        if length == 0:
            awaited = await connection.wait(generators.copy_from(pgconn))
            if not isinstance(awaited, memoryview):
                return rows, True
            row = awaited
        if header:
            row, header = row[header:], 0
        if len(row) > _TRAILER_BYTES:
            rows.append(row)
            size_bytes += len(row)
    return rows, False


def _raise_errors(results: Sequence[PGresult]) -> None:
    for result in results:
        if result.status == pq.ExecStatus.FATAL_ERROR:
            raise error_from_result(result)
