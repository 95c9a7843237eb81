"""Alembic support for the outbox columns ``txid`` and ``seq``, which are not mapped."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from alembic import util
from alembic.autogenerate import comparators
from alembic.operations import ops

from walferry.errors import UsageError
from walferry.outbox import TABLE
from walferry.sqlalchemy_ddl import OUTBOX_MARK, escaped
from walferry.upgrade import new_table_statement, offline_statements, upgrade_statements

if TYPE_CHECKING:
    from alembic.autogenerate.api import AutogenContext

_UNMAPPED: Final = ["txid", "seq"]
# Alembic releases without hook priorities run hooks in registration order.
_LAST: Final[dict[str, Any]] = (
    {"priority": util.DispatchPriority.LAST}
    if hasattr(util, "DispatchPriority")
    else {}
)


def upgrade_outbox(op: Any, *tables: str) -> None:
    """Add ``txid``, ``seq`` and their index to outbox tables, without a rewrite.

    Commits the migration's transaction, because the index is built concurrently: give
    it a revision of its own.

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


def _keep_unmapped(context: AutogenContext, script: Any, _schemas: object) -> Any:
    """Make autogenerate create the columns with a new table, and never drop them."""
    default = getattr(context.dialect, "default_schema_name", None)
    outboxes = {
        (table.schema or default, table.name)
        for table in context.sorted_tables
        if "id" in table.c and OUTBOX_MARK in table.c.id.info
    }
    for change in list(script.ops):
        if not isinstance(change, (ops.CreateTableOp, ops.ModifyTableOps)):
            continue
        if (change.schema or default, change.table_name) not in outboxes:
            continue
        if isinstance(change, ops.CreateTableOp):
            sql = escaped(new_table_statement(change.schema, change.table_name))
            script.ops.append(_CompleteTable(sql))
        else:
            change.ops = [one for one in change.ops if not _drops_unmapped(one)]
            if not change.ops:
                script.ops.remove(change)


class _CompleteTable(ops.ExecuteSQLOp):
    def reverse(self) -> ops.ModifyTableOps:
        """Do nothing: the downgrade drops the whole table."""
        return ops.ModifyTableOps("", [])


def _drops_unmapped(change: Any) -> bool:
    if isinstance(change, ops.DropColumnOp):
        return change.column_name in _UNMAPPED
    if isinstance(change, (ops.DropIndexOp, ops.DropConstraintOp)):
        dropped: Any = change.to_diff_tuple()[1]
        return [column.name for column in dropped.columns] == _UNMAPPED
    return False


comparators.dispatch_for("schema", **_LAST)(_keep_unmapped)
