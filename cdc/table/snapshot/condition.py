"""Checks the SQL of ``CDC_ALREADY_PUBLISHED`` against an outbox table.

The condition names the published rows, not the others, so that a NULL or a forgotten
state repeats an event instead of losing it. Its SQL always comes from the settings,
never from a stored position, which others may be able to write.

The functions that query need the read-only transaction of a snapshot.
"""

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from typing import Final

from psycopg import sql

from cdc.errors import SettingsError
from cdc.table.published.gaps import predates_cutover
from cdc.table.snapshot.query import OutboxTable, matches, rows_of
from walferry_base.errors import PostgresError
lazy from cdc.position.record.coverage import Cutover
lazy from walferry_base.postgres import Connection

_ANSWER_LIMIT_S: Final = 60.0
_OF_THE_SERVER: Final = ("08", "40", "53", "55", "57", "58", "XX")
"""The classes of SQLSTATE that do not depend on the condition."""

_NO_ROWS: Final = sql.SQL("SELECT FROM {} WHERE {}\nLIMIT 0")
# Leaves out the columns that an INSERT must supply, or that Postgres computes.
_DEFAULTS: Final = """
SELECT a.attname::text, COALESCE(pg_catalog.pg_get_expr(d.adbin, d.adrelid), 'NULL'),
       pg_catalog.format_type(a.atttypid, a.atttypmod)
  FROM pg_catalog.pg_attribute a
  LEFT JOIN pg_catalog.pg_attrdef d ON (d.adrelid, d.adnum) = (a.attrelid, a.attnum)
 WHERE a.attrelid = %s::oid AND a.attnum > 0 AND NOT a.attisdropped
   AND a.attgenerated = '' AND (a.atthasdef OR NOT a.attnotnull)
"""


class BadCondition(SettingsError):
    """``CDC_ALREADY_PUBLISHED`` is not a condition on the rows of an outbox table."""

    hint = (
        "write one SQL condition, such as published_at IS NOT NULL; your own functions"
        " and types need their schema"
    )


@asynccontextmanager
async def trying(connection: Connection, table: OutboxTable) -> AsyncIterator[None]:
    """Raise BadCondition if the block's query fails; the transaction stays usable."""
    await connection.run("SAVEPOINT condition", limit_s=_ANSWER_LIMIT_S)
    try:
        yield
    except PostgresError as exc:
        if not exc.sqlstate or exc.sqlstate.startswith(_OF_THE_SERVER):
            raise
        await connection.run("ROLLBACK TO condition", limit_s=_ANSWER_LIMIT_S)
        raise BadCondition(
            f"CDC_ALREADY_PUBLISHED does not fit {table.name}: {exc}"
        ) from exc


async def validate(connection: Connection, table: OutboxTable, condition: str) -> None:
    """Raise BadCondition unless ``condition`` is one boolean expression."""
    async with trying(connection, table), connection.within(_ANSWER_LIMIT_S):
        # Only an expression is valid both bare and in parentheses.
        for form in (sql.SQL(condition), matches(condition)):
            # Binary results need the extended protocol, which takes one statement.
            await connection.execute(_NO_ROWS.format(rows_of(table), form), binary=True)


async def is_old_pollers(
    connection: Connection,
    table: OutboxTable,
    condition: str,
    cutovers: Iterable[Cutover],
) -> sql.Composed | None:
    """Return SQL for the old poller's rows, whatever their xid; None if it is unknown.

    The condition alone would not do, because going back to the poller marks every row.
    """
    is_old = predates_cutover(cutovers, table.name, table.time_column)
    if not (condition and is_old):
        return None
    try:
        await validate(connection, table, condition)
    except BadCondition:  # the poller's column may be gone by now
        return None
    # CASE keeps the condition from newer rows, for which it might raise an error.
    return sql.SQL("CASE WHEN {} THEN {} ELSE false END").format(
        is_old, matches(condition)
    )


async def matches_new_row(
    connection: Connection, table: OutboxTable, condition: str
) -> bool:
    """Return whether a valid condition is known to match a row of default values."""
    defaults = await connection.rows(_DEFAULTS, [table.relation.oid])
    row = sql.SQL(", ").join(
        sql.SQL("({})::{} AS {}").format(
            sql.SQL(value), sql.SQL(kind), sql.Identifier(name)
        )
        for name, value, kind in defaults
        if name != table.id_column
    )
    query = sql.SQL("SELECT FROM (SELECT {}) AS {} WHERE {}").format(
        row, sql.Identifier(table.name.name), matches(condition)
    )
    try:
        async with trying(connection, table):
            return bool(await connection.rows(query, limit_s=_ANSWER_LIMIT_S))
    except BadCondition:  # it reads a column whose value is unknown
        return False
