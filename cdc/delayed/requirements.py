"""What moving delayed events requires, and the statement that fixes each lack."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from cdc.check_result import failure, warning
from cdc.delayed.catalog import delayed_name
from cdc.table.catalog.statements import identifier, statement
from cdc.table.catalog.tables import grant

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from cdc.check_result import CheckResult
    from cdc.delayed.catalog import DelayedTable
    from cdc.outbox import TableName
    from cdc.table.catalog.source_config import SourceConfig

ENABLE: Final = "set CDC_OUTBOX__DELAYED=true, and restart the relay"


def unmet_requirements(
    tables: Sequence[DelayedTable], config: SourceConfig
) -> Iterator[CheckResult]:
    """Yield the setup problems that would keep delayed events from being published.

    A delayed event waits in a separate table until the relay moves it to the outbox.
    That table must exist, match the outbox's columns, and be accessible to the relay.

    If ``CDC_OUTBOX__DELAYED`` is off, the relay merely counts the waiting events, so
    only read access is checked.
    """
    for table in tables:
        if config.moves_delayed:
            yield from _privileges_to_move(table)
            yield from _columns(table, config.time_column)
        elif not table.is_readable:
            yield _unreadable(table)
    existing = {table.outbox for table in tables}
    for outbox in config.tables:
        if config.moves_delayed and outbox not in existing:
            yield failure(
                "delayed.table",
                f"the table for delayed events, {delayed_name(outbox)}, is missing",
                "if the outbox was renamed, rename that table too; otherwise: cdc init",
            )


def grants(outbox: TableName, role: str, sequences: Sequence[str] = ()) -> list[str]:
    """Return the GRANTs that let a role move delayed events into an outbox.

    ``sequences`` names the sequences that an INSERT into the outbox uses. The names
    must already be quoted for SQL.
    """
    privileges = "SELECT", "DELETE", "UPDATE (due_error)"
    return [
        f"{grant(delayed_name(outbox), role, *privileges)};",
        f"{grant(outbox, role, 'INSERT')};",
        *(
            f"GRANT USAGE ON SEQUENCE {name} TO {identifier(role)};"
            for name in sequences
        ),
    ]


def _privileges_to_move(table: DelayedTable) -> Iterator[CheckResult]:
    needed = _schema_grant(table)
    if not (table.may_select and table.may_write) or table.denied_sequences:
        needed += grants(table.outbox, table.role, table.denied_sequences)
    if needed:
        detail = f"role {table.role} may not move events from {table.name}"
        yield failure("delayed.privileges", detail, " ".join(needed))
    if table.has_row_security or table.outbox_has_row_security:
        name = table.name if table.has_row_security else table.outbox
        detail = f"row level security on {name} applies to role {table.role}"
        yield failure("delayed.row_security", detail, _bypass(table))


def _unreadable(table: DelayedTable) -> CheckResult:
    needed = [*_schema_grant(table), f"{grant(table.name, table.role)};"]
    if table.has_row_security:
        needed.append(_bypass(table))
    detail = (
        f"events may be overdue in {table.name}: CDC_OUTBOX__DELAYED is off, and role"
        f" {table.role} may not read that table"
    )
    return warning("delayed.privileges", detail, " ".join(needed))


def _schema_grant(table: DelayedTable) -> list[str]:
    schema, role = identifier(table.name.schema), identifier(table.role)
    return (
        [] if table.may_use_schema else [f"GRANT USAGE ON SCHEMA {schema} TO {role};"]
    )


def _bypass(table: DelayedTable) -> str:
    return f"ALTER ROLE {identifier(table.role)} BYPASSRLS;"


def _columns(table: DelayedTable, age_column: str) -> Iterator[CheckResult]:
    """Report the columns that differ between an outbox and its delayed events table.

    This happens when a migration alters only one of the two.
    """
    check, alter = "delayed.columns", statement("ALTER TABLE {}", table.name)
    for name in table.columns:
        if name not in table.outbox_columns:
            yield failure(
                check,
                f"{table.name} has the column {name}, which {table.outbox} lacks",
                "if it was renamed, rename it here too; to discard its values:"
                f" {alter} DROP {identifier(name)};",
            )
    for name, column in table.outbox_columns.items():
        own, quoted = table.columns.get(name), identifier(name)
        if own is None and not column.has_default and name != age_column:
            yield (failure if column.is_not_null else warning)(
                check,
                f"{table.name} lacks the column {name} of {table.outbox}",
                "add it, and fill it in for the events that wait:"
                f" {alter} ADD {quoted} {column.type};",
            )
        elif own is not None and own.type != column.type:
            yield warning(
                check,
                f"{name} is {own.type} in {table.name}, but {column.type} in"
                f" {table.outbox}",
                "convert it as in the outbox, for example:"
                f" {alter} ALTER {quoted} TYPE {column.type}"
                f" USING {quoted}::{column.type};",
            )
