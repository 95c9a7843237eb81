"""What the SQLAlchemy table and its Alembic hook both need to create the outbox."""

from __future__ import annotations

from typing import Final

OUTBOX_MARK: Final = "walferry.outbox"
"""Set on the id column, because Alembic copies a table's ``info`` into migrations."""


def escaped(statement: str) -> str:
    """Return SQL in which ``text()`` finds no bind parameter."""
    return statement.replace(":", r"\:")
