"""Decides whether a task can wait in Postgres, and says so if it cannot.

Django's default is autocommit, so many countdowns are sent outside ``atomic()``. Such a
task gets a transaction of its own. Without Django there is no connection to use.
"""

from typing import Any, Final

from walferry.callers import warn
from walferry.connections import in_test_transaction
from walferry.errors import NoTransaction, NoTransactionWarning, UsageError
from walferry.schedule import event_name
from walferry.tasks.own_transaction import OwnTransaction, outbox_databases

NAME_OPTION: Final = "outbox_name"


def checked_name(task: str, name: object, *, may_delay: bool) -> str | None:
    """Validate a task's ``outbox_name`` option, and return it as text."""
    if name is None:
        return None
    if not may_delay:
        raise UsageError(
            f"task {task} has an {NAME_OPTION}, but cannot be delayed in Postgres:"
            " use DelayedOutboxAMQP or OutboxBroker(delayed=True), and omit"
            " outbox=False"
        )
    return event_name(name)


def delaying_connection(
    found: Any, using: str | None, task: str, *, is_named: bool
) -> Any:
    """Return the connection for a task with a delay or a name, or None with a warning.

    ``found`` is the result of ``task_connection()``. A Django ``TestCase`` gets the
    same warning or error as production.
    """
    if found is not None and not in_test_transaction(found):
        return found
    aliases = outbox_databases(using)
    # Among several databases, a guess could choose one that has no relay.
    if len(aliases) == 1:
        return found or OwnTransaction(aliases[0])
    problem = (
        f"task {task} was sent outside a transaction, so it cannot be delayed in"
        " Postgres, cancelled or replaced: send it inside atomic() or tasks_in()"
    )
    if aliases:
        problem += f", or set `using` to {' or '.join(map(repr, aliases))}"
    if is_named:
        raise NoTransaction(problem)
    warn(NoTransactionWarning(f"{problem}. If that is intended, pass outbox=False"))
    return found
