"""Alembic support for the outbox's columns and indexes that models do not map."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final

from alembic import util
from alembic.autogenerate import comparators
from alembic.operations import ops

from walferry import delayed
from walferry.connections import POSTGRES, run
from walferry.errors import UsageError
from walferry.outbox import TABLE, create_delayed_table
from walferry.sqlalchemy_ddl import (
    DELAYED_MARK,
    OUTBOX_MARK,
    completing_statements,
    escaped,
    quoted_table,
)
from walferry.upgrade import (
    AGE_COLUMN,
    age_index_migration,
    offline_age_index,
    offline_statements,
    upgrade_statements,
)

if TYPE_CHECKING:
    from alembic.autogenerate.api import AutogenContext

_UNMAPPED: Final = ["txid", "seq"]
_AGE_INDEX: Final = re.compile(r"walferry_outbox_created_at|.*_created_at_idx\d*")
# Alembic releases without hook priorities run hooks in registration order.
_LAST: Final[dict[str, Any]] = (
    {"priority": util.DispatchPriority.LAST}
    if hasattr(util, "DispatchPriority")
    else {}
)


def upgrade_outbox(op: Any, *tables: str) -> None:
    """Add ``txid``, ``seq`` and their index to outbox tables, without a rewrite.

    Commits the migration's transaction, because the index is built concurrently: give
    it a revision of its own. It also calls :func:`index_outbox`, except with ``--sql``,
    when it cannot tell whether the table has ``created_at``.

    Args:
        op: ``alembic.op``.
        tables: all outbox tables of one relay; ``public.outbox`` by default.

    """
    tables = tables or (TABLE,)
    context = op.get_context()
    if context.as_sql and len(tables) > 1:
        raise UsageError(
            "upgrading several outbox tables needs a connection: run it without --sql"
        )
    with context.autocommit_block():
        if context.as_sql:
            statements = offline_statements(*tables)
        else:
            statements = upgrade_statements(op.get_bind(), tables)
        for statement in statements:
            op.execute(escaped(statement.removesuffix(";")))
    if not context.as_sql:
        index_outbox(op, *tables)


def index_outbox(op: Any, *tables: str, column: str = AGE_COLUMN) -> None:
    """Index the time column of outbox tables, without blocking writers.

    Like :func:`upgrade_outbox`, it commits, and needs a revision of its own. With
    ``--sql`` it assumes unpartitioned tables that lack the index.

    Args:
        op: ``alembic.op``.
        tables: ``public.outbox`` by default.
        column: the relay's ``CDC_RETENTION__AGE_COLUMN``.

    """
    tables = tables or (TABLE,)
    context = op.get_context()
    if context.dialect.name != "postgresql":
        return
    with context.autocommit_block():
        if context.as_sql:
            statements = [offline_age_index(table, column) for table in tables]
        else:
            statements = age_index_migration(op.get_bind(), tables, column)
        for statement in statements:
            op.execute(escaped(statement.removesuffix(";")))


def _keep_unmapped(context: AutogenContext, script: Any, _schemas: object) -> Any:
    """Make autogenerate add what is unmapped to a new table, and never drop it."""
    default = getattr(context.dialect, "default_schema_name", None)
    outboxes = {
        (table.schema or default, table.name): table
        for table in context.sorted_tables
        if "id" in table.c and OUTBOX_MARK in table.c.id.info
    }
    for change in list(script.ops):
        if not isinstance(change, (ops.CreateTableOp, ops.ModifyTableOps)):
            continue
        table = outboxes.get((change.schema or default, change.table_name))
        if table is None:
            continue
        if isinstance(change, ops.CreateTableOp):
            statements = completing_statements(table, change.schema)
            script.ops.extend(map(_CompleteTable, statements))
        else:
            change.ops = [
                operation
                for operation in change.ops
                if not _drops_unmapped(operation, table)
            ]
            if not change.ops:
                script.ops.remove(change)
    if getattr(context.dialect, "name", None) == POSTGRES:
        for table in outboxes.values():
            _keep_delayed(context, script, table, default)


def _keep_delayed(
    context: AutogenContext, script: Any, outbox: Any, default_schema: str | None
) -> None:
    """Create the table of delayed events if the model asks for it; never drop it."""
    place = outbox.schema or default_schema, outbox.name + delayed.SUFFIX
    if run(context.connection, delayed.exists(quoted_table(*place)), autocommit=True):
        script.ops[:] = [
            change
            for change in script.ops
            if not isinstance(change, (ops.DropTableOp, ops.ModifyTableOps))
            or (change.schema or default_schema, change.table_name) != place
        ]
    elif DELAYED_MARK in outbox.c.id.info:
        statement = create_delayed_table(quoted_table(outbox.schema, outbox.name))
        script.ops.append(_CompleteTable(escaped(statement)))


class _CompleteTable(ops.ExecuteSQLOp):
    def reverse(self) -> ops.ModifyTableOps:
        """Do nothing: a downgrade drops the whole outbox, and keeps delayed events."""
        return ops.ModifyTableOps("", [])


def _drops_unmapped(change: Any, table: Any) -> bool:
    if isinstance(change, ops.DropColumnOp):
        return change.column_name in _UNMAPPED
    if isinstance(change, (ops.DropIndexOp, ops.DropConstraintOp)):
        dropped: Any = change.to_diff_tuple()[1]
        columns = [column.name for column in dropped.columns]
        if columns == [AGE_COLUMN] and _AGE_INDEX.fullmatch(dropped.name):
            # An index that the model redefines is dropped, and then created again.
            return all(index.name != dropped.name for index in table.indexes)
        return columns == _UNMAPPED
    return False


comparators.dispatch_for("schema", **_LAST)(_keep_unmapped)
