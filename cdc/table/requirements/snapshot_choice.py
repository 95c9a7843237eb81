"""Refuses to put a table under a relay that would omit the rows it already has.

Only the operator knows whether something else has published them, and answers with
``CDC_SNAPSHOT``.
"""

from collections.abc import Iterable
from typing import Final

from cdc.errors import SettingsError
from cdc.table.catalog.server_state import any_row, has_pages
from cdc.table.catalog.statements import statement
from cdc.table.catalog.tables import Table, read_tables
from cdc.table.requirements.tables import is_table
lazy from cdc.outbox import TableName
lazy from cdc.table.catalog.source_config import SourceConfig
lazy from walferry_base.postgres import Connection

_UNKNOWN: Final = "walferry cannot tell whether they were published"
_ANSWERS: Final = (
    "if nothing has published them, set CDC_SNAPSHOT=outbox, for the relay too: it then"
    " sends every row in the table first. If your old publisher has, set"
    " CDC_SNAPSHOT=never: the relay then sends none of them, so let that publisher"
    " finish them before you stop it. If a poller has published some, name those, as in"
    ' CDC_ALREADY_PUBLISHED="published_at IS NOT NULL": the relay sends the others'
)
# CDC_SNAPSHOT=outbox needs the snapshot of a new slot.
_ANSWERS_WITH_A_SLOT: Final = (
    "set CDC_SNAPSHOT=never: the relay then starts at the slot, and sends none of them."
    " If nothing else has published them, run `cdc recover --all` after its first"
    " start"
)
_ANSWERS_FOR_AN_ADDITION: Final = (
    "to add it without them, run this command with CDC_SNAPSHOT=never (outbox applies"
    " only to a relay's first start). If nothing else has published them, restart the"
    " relay and then run `cdc recover --all`"
)


class EarlierRows(SettingsError):
    """The outbox has rows that a relay would omit, and CDC_SNAPSHOT does not say so."""

    hint = _ANSWERS


def filled_addition(
    table: TableName, rows: str = "may already have rows"
) -> EarlierRows:
    """Return the error for a table with earlier rows that is added to a relay."""
    return EarlierRows(
        f"{table} is new to this relay and {rows}; {_UNKNOWN}",
        hint=_ANSWERS_FOR_AN_ADDITION,
    )


async def may_have_rows(
    connection: Connection, table: Table, publication: str | None = None
) -> bool:
    """Return whether a table has rows, or is unreadable and has been written to."""
    found = await any_row(connection, table.table_name, publication)
    return await has_pages(connection, table.oid or 0) if found is None else found


async def refuse_earlier_rows(
    connection: Connection, config: SourceConfig, publication: str | None = None
) -> None:
    """Raise EarlierRows unless the outbox tables are known to be empty.

    With ``publication``, only the rows that pass its row filter count.
    """
    for table in filter(is_table, await read_tables(connection, config.tables, "")):
        name = table.table_name
        found = await any_row(connection, name, publication)
        if found:
            raise EarlierRows(f"{name} already has rows, and {_UNKNOWN}")
        if found is None and await has_pages(connection, table.oid or 0):
            raise EarlierRows(
                f"{name} may already have rows: it has been written to, and is locked"
                " or not readable by this role"
            )


async def refuse_rows_before_slot(
    connection: Connection, config: SourceConfig, xmin: int | None
) -> None:
    """Raise EarlierRows if the outbox has rows that an existing slot certainly lacks.

    ``xmin`` is the slot's ``catalog_xmin``, or None if it will lack every existing row.
    It has the later rows of a table only if that table is in the publication.
    """
    publication = config.publication if config.uses_publication else None
    tables = await read_tables(connection, config.tables, config.publication)
    for table in filter(is_table, tables):
        is_streamed = publication is None or table.is_published
        before = xmin if is_streamed else None
        if await any_row(connection, table.table_name, publication, before=before):
            raise EarlierRows(
                f"{table.table_name} has rows that slot {config.slot} lacks, and"
                f" {_UNKNOWN}",
                hint=_ANSWERS_WITH_A_SLOT,
            )


def has_rows_sql(tables: Iterable[TableName]) -> str:
    """Return an SQL condition that holds if any of ``tables`` has a row."""
    return " OR ".join(statement("EXISTS (SELECT FROM {})", table) for table in tables)


def refusal_sql() -> str:
    """Return the PL/pgSQL statement with which a DBA's script raises EarlierRows."""
    return statement(
        "RAISE EXCEPTION USING MESSAGE = {}, HINT = {};",
        f"the outbox already has rows, and {_UNKNOWN}",
        f"{_ANSWERS}. Then run cdc init --print again",
    )
