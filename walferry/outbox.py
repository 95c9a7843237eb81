"""The outbox table, and putting an event into it."""

from __future__ import annotations

import re
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, Protocol, overload
from uuid import UUID

from walferry.close_guard import watch_event
from walferry.connections import Query, run
from walferry.errors import UsageError
from walferry.event import BINARY, outbox_row, raw_payload

if TYPE_CHECKING:
    from collections.abc import Coroutine, Mapping

    from walferry.connections import Steps
    from walferry.event import OutboxRow

TABLE: Final = "public.outbox"

_COLUMNS: Final = "id, aggregatetype, aggregateid, type, payload"
# Cast through text, because a driver may be configured to encode jsonb itself.
_JSONB: Final = "CAST(CAST(${} AS text) AS jsonb)"
_IS_BYTEA: Final = """
SELECT CAST('bytea' AS regtype) IN (t.oid, t.typbasetype) AS is_bytea
FROM pg_catalog.pg_attribute JOIN pg_catalog.pg_type AS t ON t.oid = atttypid
WHERE attrelid = CAST(CAST($1 AS text) AS regclass) AND attname = 'payload'
"""
_ONLY_IF_BYTEA: Final = f"SELECT true FROM ({_IS_BYTEA}) AS payload WHERE is_bytea"
_HAS_HEADERS: Final = """
SELECT true FROM pg_catalog.pg_attribute
WHERE attrelid = CAST(CAST($1 AS text) AS regclass) AND attname = 'headers'
"""
_NAME: Final = re.compile(r'"(?:[^"\0]|"")+"|[^\W\d][\w$]*')


class AsyncConnection(Protocol):
    """A connection or session whose calls are awaited."""

    def execute(self, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, Any]:
        """Run a statement."""
        ...


@overload
def emit(
    connection: AsyncConnection,
    aggregate_type: str,
    key: object,
    event_type: str,
    payload: object,
    *,
    headers: Mapping[str, object] | None = None,
    event_id: UUID | str | None = None,
    table: str = TABLE,
    autocommit: bool = False,
) -> Coroutine[Any, Any, UUID]: ...


@overload
def emit(
    connection: Any,
    aggregate_type: str,
    key: object,
    event_type: str,
    payload: object,
    *,
    headers: Mapping[str, object] | None = None,
    event_id: UUID | str | None = None,
    table: str = TABLE,
    autocommit: bool = False,
) -> UUID: ...


def emit(  # noqa: PLR0913 - one call that says all of an event
    connection: Any,
    aggregate_type: str,
    key: object,
    event_type: str,
    payload: object,
    *,
    headers: Mapping[str, object] | None = None,
    event_id: UUID | str | None = None,
    table: str = TABLE,
    autocommit: bool = False,
) -> Any:
    """Put an event into the outbox, in the transaction that the connection is in.

    It is published if that transaction commits, and never if it does not.

    Args:
        connection: of psycopg, asyncpg, SQLAlchemy or Django, or a session of
            SQLAlchemy. With an asynchronous one the call has to be awaited.
        aggregate_type: what the event is about: ``order``. The topic has it.
        key: which one: events of one key stay in order.
        event_type: what has happened: ``OrderPlaced``.
        payload: any JSON-serializable value, dataclass or pydantic model; None for a
            null value. Bytes are stored unchanged in a ``bytea`` column, and must be
            JSON text for any other column.
        headers: further ones of the record. The current trace of OpenTelemetry is
            added.
        event_id: the event's id, where you have one; a new UUID otherwise.
        table: the outbox table with its schema.
        autocommit: allow a connection without a transaction.

    Returns the event's id.

    """
    raw = bytes(payload) if isinstance(payload, BINARY) else None
    value = payload if raw is None else None
    row = outbox_row(aggregate_type, key, event_type, value, headers, event_id)
    steps = _insert_event(row, raw, table, needs_headers=bool(headers))
    result = run(connection, steps, autocommit=autocommit)
    watch_event(connection, quoted(table))
    return result


def _insert_event(
    row: OutboxRow, raw: bytes | None, table: str, *, needs_headers: bool
) -> Steps[UUID]:
    """Insert an event, with its payload in the form that the column takes."""
    is_bytea = yield from has_bytea_payload(table, recheck=raw is not None)
    if raw is not None:
        row = row._replace(payload=raw_payload(raw, is_bytea=is_bytea))
    elif is_bytea and isinstance(row.payload, str):
        row = row._replace(payload=row.payload.encode())
    steps = insert(row, table, needs_headers=needs_headers, is_bytea=is_bytea)
    return (yield from steps)


def has_bytea_payload(table: str, *, recheck: bool) -> Steps[bool]:
    """Return whether the payload column is ``bytea``.

    With ``recheck`` only a positive answer is cached, so a conversion is noticed.
    """
    sql = _ONLY_IF_BYTEA if recheck else _IS_BYTEA
    rows = yield Query(sql, (quoted(table),), is_cached=True)
    return bool(rows and rows[0][0])


def insert(
    row: OutboxRow, table: str, *, needs_headers: bool = True, is_bytea: bool = False
) -> Steps[UUID]:
    """Insert a row and return its id.

    Debezium's table has no headers column. Trace headers, which the caller did not ask
    for, are omitted there.
    """
    name = quoted(table)
    payload = "CAST($5 AS bytea)" if is_bytea else _JSONB.format(5)
    values = f"CAST(CAST($1 AS text) AS uuid), $2, $3, $4, {payload}"
    if row.headers and (yield Query(_HAS_HEADERS, (name,), is_cached=True)):
        rest = f"({_COLUMNS}, headers) VALUES ({values}, {_JSONB.format(6)})"
        yield Query(f"INSERT INTO {name} {rest}", row, has_rows=False)
    elif row.headers and needs_headers:
        raise UsageError(
            f"{table} has no headers column, which headers and tasks need. Run:"
            f" ALTER TABLE {name} ADD headers jsonb;"
        )
    else:
        rest = f"({_COLUMNS}) VALUES ({values})"
        yield Query(f"INSERT INTO {name} {rest}", row[:-1], has_rows=False)
    return UUID(row.id)


def create_table(table: str = TABLE) -> str:
    """Return the statement that makes the outbox table, as ``cdc init`` does."""
    # Half of a service's import would be this module's.
    from importlib import resources

    text = resources.files("walferry").joinpath("outbox.sql").read_text("utf-8")
    return text.strip().format(table=quoted(table))


@lru_cache(maxsize=64)
def quoted(table: str) -> str:
    """Return a table's name, with or without a schema, as SQL has to have it.

    Upper and lower case differ, as in ``CDC_OUTBOX__TABLES``.
    """
    parts = _NAME.findall(table)
    if ".".join(parts) != table or len(parts) not in {1, 2}:
        raise UsageError(
            f"{table!r} is not a table name: write schema.table, and quote special"
            ' characters: public."Out,box"'
        )
    return ".".join(part if part[0] == '"' else f'"{part}"' for part in parts)
