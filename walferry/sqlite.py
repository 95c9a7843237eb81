"""Records events, tasks and inbox ids in the SQLite database of a service's tests.

No relay reads SQLite, so ``connections.py`` refuses it outside tests. Tables are
created on first use, because the migrations that create them are written for Postgres.
Their columns are stored as Django and SQLAlchemy expect them on SQLite.
"""

# ruff: noqa: S608 - table names arrive quoted
from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final
from uuid import UUID

from walferry.connections import SQLITE, Query

if TYPE_CHECKING:
    from collections.abc import Iterable

    from walferry.connections import Rows, Steps
    from walferry.event import OutboxRow

_SCHEMA: Final = re.compile(r'^"(?:[^"]|"")+"\.')
_OUTBOX: Final = """CREATE TABLE IF NOT EXISTS {} (
    id char(32) PRIMARY KEY, aggregatetype text NOT NULL, aggregateid text NOT NULL,
    type text NOT NULL, payload text, headers text,
    created_at datetime NOT NULL DEFAULT CURRENT_TIMESTAMP
)"""
_INBOX: Final = """CREATE TABLE IF NOT EXISTS {} (
    consumer text NOT NULL, event_id text NOT NULL,
    taken_at datetime NOT NULL DEFAULT CURRENT_TIMESTAMP,
    PRIMARY KEY (consumer, event_id)
)"""
_COLUMNS: Final = "id, aggregatetype, aggregateid, type, payload, headers"


def without_schema(table: str) -> str:
    """Drop the schema from a quoted name: SQLite would take it for a database."""
    return _SCHEMA.sub("", table)


def outbox_statement(table: str) -> str:
    return _OUTBOX.format(without_schema(table))


def inbox_statement(table: str) -> str:
    return _INBOX.format(without_schema(table))


def create(statement: str) -> Steps[None]:
    yield Query(statement, has_rows=False, is_logged=False, dialect=SQLITE)


def insert(row: OutboxRow, table: str) -> Steps[UUID]:
    """Insert an outbox row and return its id."""
    yield from create(outbox_statement(table))
    event_id = UUID(row.id)
    yield Query(
        f"INSERT INTO {without_schema(table)} ({_COLUMNS})"
        " VALUES ($1, $2, $3, $4, $5, $6)",
        (event_id.hex, *row[1:]),
        has_rows=False,
        dialect=SQLITE,
    )
    return event_id


def read(table: str) -> Steps[Rows]:
    """Return the outbox rows, oldest first, with JSON as text."""
    yield from create(outbox_statement(table))
    # SQLAlchemy declares the payload as JSON, in which SQLite converts numbers.
    return (
        yield Query(
            "SELECT id, aggregatetype, aggregateid, type, CASE typeof(payload)"
            " WHEN 'blob' THEN payload ELSE CAST(payload AS text) END, headers"
            f" FROM {without_schema(table)} ORDER BY rowid",
            dialect=SQLITE,
        )
    )


def take(table: str, consumer: str, ids: Iterable[str]) -> Steps[set[str]]:
    """Store event ids and return the new ones."""
    yield from create(inbox_statement(table))
    statement = (
        f"INSERT OR IGNORE INTO {without_schema(table)} (consumer, event_id)"
        " VALUES ($1, $2) RETURNING event_id"
    )
    new = set()
    for event_id in ids:
        if (yield Query(statement, (consumer, event_id), dialect=SQLITE)):
            new.add(event_id)
    return new
