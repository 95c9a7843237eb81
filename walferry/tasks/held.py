"""Decides whether a task can wait in Postgres, and says so if it cannot.

Django's default is autocommit, so many countdowns are sent outside ``atomic()``. Such a
task gets a transaction of its own. Without Django there is no connection to use.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from walferry.callers import is_in_test, warn
from walferry.connections import POSTGRES, SQLITE, in_test_transaction
from walferry.errors import NoTransaction, NoTransactionWarning, UsageError
from walferry.schedule import event_name
from walferry.tasks.sync_thread import in_new_thread, in_sync_thread, is_in_event_loop

if TYPE_CHECKING:
    from collections.abc import Callable

NAME_OPTION: Final = "outbox_name"


class OwnTransaction(NamedTuple):
    """Stands in for the connection of a task that Django sends outside ``atomic()``."""

    alias: str

    def commit(self, write: Callable[[Any], None]) -> None:
        """Call ``write`` with a connection in a new transaction, and commit that."""
        from django.db import connections, transaction

        def atomically() -> None:
            with transaction.atomic(self.alias):
                write(connections[self.alias])

        def on_new_connection() -> None:
            try:
                connections[self.alias].set_autocommit(True)
                atomically()
            finally:
                connections[self.alias].close()

        def on_usable_connection() -> None:
            # Django refuses queries in an event loop, and without autocommit, atomic()
            # leaves the commit to the application.
            connection = connections[self.alias]
            if not is_in_event_loop() and (
                in_test_transaction(connection) or connection.get_autocommit()
            ):
                atomically()
            else:
                in_new_thread(on_new_connection)

        in_sync_thread(on_usable_connection)


def checked_name(task: str, name: object, *, may_hold: bool) -> str | None:
    """Validate a task's ``outbox_name`` option, and return it as text."""
    if name is None:
        return None
    if not may_hold:
        raise UsageError(
            f"task {task} has an {NAME_OPTION}, but cannot be held in Postgres: use"
            " DelayedOutboxAMQP or OutboxBroker(delayed=True), and omit outbox=False"
        )
    return event_name(name)


def holding_connection(
    found: Any, using: str | None, task: str, *, is_named: bool
) -> Any:
    """Return the connection for a task with a delay or a name, or None with a warning.

    ``found`` is the result of ``task_connection()``. A Django ``TestCase`` gets the
    same warning or error as production.
    """
    if found is not None and not in_test_transaction(found):
        return found
    aliases = _outbox_databases(using)
    # Among several databases, a guess could choose one that has no relay.
    if len(aliases) == 1:
        return found or OwnTransaction(aliases[0])
    problem = (
        f"task {task} was sent outside a transaction, so it cannot be held in Postgres,"
        " cancelled or replaced: send it inside atomic() or tasks_in()"
    )
    if aliases:
        problem += f", or set `using` to {' or '.join(map(repr, aliases))}"
    if is_named:
        raise NoTransaction(problem)
    warn(NoTransactionWarning(f"{problem}. If that is intended, pass outbox=False"))
    return found


def _outbox_databases(using: str | None) -> list[str]:
    """Return the aliases of the Django databases that may have the outbox."""
    conf = sys.modules.get("django.conf")
    if conf is None or not conf.settings.configured:
        return []
    from django.db import connections, router

    allowed = (
        [using]
        if using
        else [alias for alias in connections if router.allow_migrate(alias, "walferry")]
    )

    def of(vendor: str) -> list[str]:
        return [alias for alias in allowed if connections[alias].vendor == vendor]

    return of(POSTGRES) or (of(SQLITE) if is_in_test() else [])
