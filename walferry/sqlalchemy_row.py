"""Adds an outbox row to an ``AsyncSession`` as an ORM object.

``delay()`` cannot await an INSERT. The session writes the object at its next flush
instead, and discards it if the enclosing savepoint is rolled back.
"""

from __future__ import annotations

import re
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

from sqlalchemy import MetaData, Text, cast, event, inspect, literal
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.orm import registry
from sqlalchemy.sql.elements import quoted_name

from walferry import sqlite
from walferry.close_guard import PendingRow
from walferry.connections import (
    POSTGRES,
    SQLITE,
    require_dialect,
    require_transaction,
    run,
)
from walferry.outbox import quoted
from walferry.sqlalchemy import outbox_table

if TYPE_CHECKING:
    from walferry.event import OutboxRow

_QUOTED: Final = re.compile(r'"((?:[^"]|"")+)"')


def add_row(session: Any, row: OutboxRow, table: str) -> None:
    """Add a row to the session, to be inserted at its next flush."""
    mapped = _mapped(quoted(table))
    dialect = session.sync_session.get_bind(inspect(mapped)).dialect.name
    require_dialect(dialect)
    if dialect == SQLITE:
        mapped = _mapped(sqlite.without_schema(quoted(table)))
    added = mapped()
    values: dict[str, Any] = row._asdict() | {"id": UUID(row.id)}
    # Cast in SQL, to bypass any custom JSON serializer of the engine.
    for name in ("payload", "headers"):
        text = literal(values[name], Text)
        values[name] = cast(text, JSONB) if dialect == POSTGRES else text
    for name, value in values.items():
        setattr(added, name, value)
    session.add(added)


@lru_cache(maxsize=64)
def _mapped(table: str) -> type:
    """Return an ORM class that is mapped to a table, given as a quoted name."""
    *schema, name = (
        quoted_name(part.replace('""', '"'), quote=True)
        for part in _QUOTED.findall(table)
    )
    mapped = type("OutboxRow", (PendingRow,), {})
    registry().map_imperatively(
        mapped,
        outbox_table(MetaData(), name, *schema),
        # Nothing reads the defaults, and the table may lack created_at.
        eager_defaults=False,
    )
    # Autocommit is a property of the connection, which is unknown until the flush.
    event.listen(mapped, "before_insert", partial(_before_insert, table))
    return mapped


def _before_insert(table: str, _mapper: object, connection: Any, _row: object) -> None:
    require_transaction(connection)
    if connection.dialect.name == SQLITE:
        run(connection, sqlite.create(sqlite.outbox_statement(table)))
