"""Keeps a Redis result backend from delaying a task that goes to the outbox.

Celery subscribes to a result just before it sends the task, and before 5.7 unsubscribes
whenever an ``AsyncResult`` is discarded. While Redis is down, each blocks for about 19
seconds. ``get()`` needs neither: it subscribes, and then reads the stored result.
``then()`` only subscribes, so that read is added for a task in the outbox.

Other backends are left alone. ``rpc://``, for one, must declare its reply queue.
"""

from __future__ import annotations

import sys
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from walferry.private_names import private, require_method

if TYPE_CHECKING:
    from collections.abc import Callable

_MODULE: Final = "celery.backends.redis"


@dataclass(slots=True)
class _Postponed:
    """A task that is about to be sent, and the subscription that Celery wants."""

    task_id: str
    subscribe: Callable[[], object] | None = None


# Threads may share a backend.
_postponed: Final[ContextVar[_Postponed | None]] = ContextVar(
    "walferry_postponed_subscription", default=None
)


def postpone_subscription(backend: Any, task_id: str) -> None:
    """Make a Redis backend leave a task's subscription to ``take_subscription()``."""
    module = sys.modules.get(_MODULE)  # imported only if the app uses it
    if not (module and isinstance(backend, module.RedisBackend)):
        return
    if "on_task_call" not in vars(backend):
        _intercept(backend)
    _postponed.set(_Postponed(task_id))


def take_subscription() -> Callable[[], object]:
    """End the postponement, and return the function that subscribes after all.

    That function does nothing for another backend, or if the result is ignored.
    """
    postponed = _postponed.get()
    _postponed.set(None)
    return (postponed and postponed.subscribe) or (lambda: None)


def _intercept(backend: Any) -> None:
    consumer = private(backend, "result_consumer", "Celery")
    private(consumer, "subscribed_to", "Celery")
    require_method(type(backend), "on_task_call", _MODULE, "Celery")
    require_method(type(consumer), "cancel_for", _MODULE, "Celery")
    key_of = private(backend, "get_key_for_task", "Celery")
    add_pending = private(backend, "add_pending_result", "Celery")
    subscribe, cancel = backend.on_task_call, consumer.cancel_for
    # Like a subscription, an entry ends when its AsyncResult is discarded.
    unwatched: set[str] = set()

    def subscribe_now(producer: Any, task_id: str) -> object:
        unwatched.discard(task_id)
        return subscribe(producer, task_id)

    def on_task_call(producer: Any, task_id: str) -> object:
        postponed = _postponed.get()
        if postponed is None or postponed.task_id != task_id:
            return subscribe_now(producer, task_id)
        unwatched.add(task_id)
        postponed.subscribe = partial(subscribe_now, producer, task_id)
        return None

    def add_pending_result(result: Any, *arguments: Any, **options: Any) -> object:
        added = add_pending(result, *arguments, **options)
        if result.id in unwatched:
            unwatched.discard(result.id)
            result.ready()  # runs the callbacks if the task has already finished
        return added

    def cancel_for(task_id: str) -> None:
        unwatched.discard(task_id)
        if key_of(task_id) in consumer.subscribed_to:
            cancel(task_id)

    backend.on_task_call, consumer.cancel_for = on_task_call, cancel_for
    backend.add_pending_result = add_pending_result
