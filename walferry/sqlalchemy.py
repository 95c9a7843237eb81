"""The outbox table as SQLAlchemy metadata, for Alembic's autogenerate.

With these helpers, Alembic creates the outbox and leaves walferry's other tables alone.

Models do not map ``txid`` and ``seq``, so that one version of the library works with
both old and upgraded tables. Nor do they declare the index on ``created_at``, which
autogenerate would add to an existing table with a statement that blocks writers.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import (
    JSON,
    Column,
    DateTime,
    MetaData,
    Table,
    Text,
    Uuid,
    event,
    func,
    text,
)
from sqlalchemy.dialects.postgresql import JSONB, UUID
from sqlalchemy.dialects.postgresql.base import ischema_names
from sqlalchemy.types import UserDefinedType

from walferry.sqlalchemy_ddl import OUTBOX_MARK, completing_statements, escaped

if TYPE_CHECKING:
    from collections.abc import Mapping

__all__ = ["OUTBOX_MARK", "XID8", "escaped", "include_name", "outbox_table"]

_PREFIX: Final = "walferry_"
"""The prefix of the inbox tables and the relay's position and parking tables."""


class XID8(UserDefinedType[Any]):
    """The type of ``txid``. Reflection warns about types that it does not know."""

    cache_ok = True

    def get_col_spec(self, **_options: object) -> str:
        """Return the type's name in SQL."""
        return "xid8"


ischema_names.setdefault("xid8", XID8)


def outbox_table(
    metadata: MetaData, name: str = "outbox", schema: str | None = None
) -> Table:
    """Add the table that ``cdc init`` creates. Write to it with ``walferry.emit``.

    ``txid`` and ``seq`` are created with the table but not mapped, so that queries and
    ORM inserts work whether or not an older table has been upgraded.
    """
    if "alembic" in sys.modules:
        import walferry.alembic  # noqa: F401 - registers its autogenerate hook
    # The variants let create_all() build a test database on SQLite.
    uuid = UUID().with_variant(Uuid(), "sqlite")
    json = JSONB().with_variant(JSON(), "sqlite")
    table = Table(
        name,
        metadata,
        Column("id", uuid, primary_key=True, server_default=func.gen_random_uuid()),
        Column("aggregatetype", Text, nullable=False),
        Column("aggregateid", Text, nullable=False),
        Column("type", Text, nullable=False),
        Column("payload", json),
        Column("headers", json),
        Column(
            "created_at",
            DateTime(timezone=True),
            nullable=False,
            server_default=func.now(),
        ),
        schema=schema,
    )
    table.c.id.info[OUTBOX_MARK] = True
    event.listen(table, "after_create", _add_unmapped, propagate=True)
    return table


def _add_unmapped(table: Table, connection: Any, **_options: object) -> None:
    if connection.dialect.name != "postgresql":
        return
    for statement in completing_statements(table, connection.schema_for_object(table)):
        connection.execute(text(statement))


def include_name(
    name: str | None, type_: str, parent_names: Mapping[str, str | None]
) -> bool:
    """Return False for walferry's own tables, which are not in the metadata.

    Pass it as Alembic's ``context.configure(include_name=...)``, or autogenerate writes
    a migration that drops them.
    """
    del parent_names
    return type_ != "table" or name is None or not name.startswith(_PREFIX)
