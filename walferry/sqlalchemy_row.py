"""An outbox row as an object of SQLAlchemy's ORM.

For an ``AsyncSession``, where only the session itself can wait: it writes what was
added to it when it flushes, and forgets it with a savepoint that is rolled back.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

from sqlalchemy import MetaData, Text, cast, event, literal
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.orm import registry
from sqlalchemy.sql.elements import quoted_name

from walferry.close_guard import PendingRow
from walferry.connections import require_transaction
from walferry.outbox import quoted
from walferry.sqlalchemy import outbox_table

if TYPE_CHECKING:
    from walferry.event import OutboxRow

_QUOTED: Final = re.compile(r'"((?:[^"]|"")+)"')


def add_row(session: Any, row: OutboxRow, table: str) -> None:
    """Add a row to what the session will write."""
    added = _mapped(table)()
    values: dict[str, Any] = row._asdict() | {"id": UUID(row.id)}
    # As SQL: the engine may have a serializer of its own for JSON.
    for name in ("payload", "headers"):
        values[name] = cast(literal(values[name], Text), JSONB)
    for name, value in values.items():
        setattr(added, name, value)
    session.add(added)


@lru_cache(maxsize=64)
def _mapped(table: str) -> type:
    """Return a class whose objects are rows of the table."""
    *schema, name = (
        quoted_name(part.replace('""', '"'), quote=True)
        for part in _QUOTED.findall(quoted(table))
    )
    mapped = type("OutboxRow", (PendingRow,), {})
    registry().map_imperatively(
        mapped,
        outbox_table(MetaData(), name, *schema),
        # Nobody reads them, and a table may have no created_at.
        eager_defaults=False,
    )
    # When the row was added, only the session could have told how it commits.
    event.listen(mapped, "before_insert", _before_insert)
    return mapped


def _before_insert(_mapper: object, connection: Any, _row: object) -> None:
    require_transaction(connection)
