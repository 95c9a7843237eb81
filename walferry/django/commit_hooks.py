"""Keeps the error of an ``on_commit()`` callback from cancelling the tasks behind it.

Django skips all later callbacks, although their change is committed. It has no hook for
that, so the method that runs them is wrapped. Only a callback that does nothing but
send a task is run after all. A function or lambda could do anything, and stays skipped.
"""

from collections.abc import Callable
from functools import cache, partial, wraps
from types import MethodType
from typing import Any, Final

from django.db.backends.base.base import BaseDatabaseWrapper

from walferry.connections import class_names
from walferry.private_names import private

_CELERY_CALLS: Final = {"delay", "apply_async"}
# For each class, the methods that send a task, and where it keeps what stores the task.
_SENDERS: Final[dict[str, tuple[set[str], Callable[[Any], object]]]] = {
    "celery.Task": (_CELERY_CALLS, lambda task: task.app.amqp),
    "celery.Signature": (_CELERY_CALLS, lambda signature: signature.app.amqp),
    "celery.Celery": ({"send_task"}, lambda app: app.amqp),
    "dramatiq.Actor": ({"send", "send_with_options"}, lambda actor: actor.broker),
    "django.Task": ({"enqueue"}, lambda task: task.get_backend()),
}
_OURS: Final = {
    "walferry.OutboxAMQP",
    "walferry.OutboxBroker",
    "walferry.CeleryBackend",
}


@cache  # a test that overrides INSTALLED_APPS runs ready() again
def keep_skipped_tasks() -> None:
    """Make Django send the tasks behind a failed callback, before it raises."""
    run_callbacks = private(BaseDatabaseWrapper, "run_and_clear_commit_hooks", "Django")

    @wraps(run_callbacks)
    def run_and_send(connection: Any) -> None:
        left = connection.run_on_commit  # Django takes each callback out of this list
        try:
            run_callbacks(connection)
        except BaseException:  # also the SystemExit of a web server's timeout
            if not connection.in_atomic_block:
                # As robust callbacks, whose errors are logged and replace no other.
                connection.run_on_commit = [
                    (savepoints, _only_task(callback), True)
                    for savepoints, callback, _ in left
                ]
                run_callbacks(connection)
            raise

    BaseDatabaseWrapper.run_and_clear_commit_hooks = run_and_send  # type: ignore[method-assign, assignment, unused-ignore]


def _only_task(callback: Callable[[], object]) -> Callable[[], None]:
    # Django would log a partial with the task's arguments.
    def send_skipped_task() -> None:
        if _sends_task(callback):
            callback()

    return send_skipped_task


def _sends_task(callback: object) -> bool:
    while isinstance(callback, partial):
        callback = callback.func
    if not isinstance(callback, MethodType):
        return False
    # Ask the class first, because any other object's attribute may run a query.
    for name in _SENDERS.keys() & _classes(callback.__self__):
        methods, sender_of = _SENDERS[name]
        if callback.__name__ in methods:
            return not _OURS.isdisjoint(_classes(sender_of(callback.__self__)))
    return False


def _classes(instance: object) -> list[str]:
    kind: type = type(instance)
    return class_names(kind)
