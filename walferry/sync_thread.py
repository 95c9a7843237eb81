"""Reaches Django's transaction from a coroutine that synchronous code is waiting for.

Django runs an ``async def`` signal receiver through ``async_to_sync()``, in another
thread than the one that has the connection. The ORM's asynchronous methods hand their
queries back to that thread, and a task's row has to take the same way.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Final, TypeVar

from walferry.errors import UsageError

if TYPE_CHECKING:
    from collections.abc import Callable
    from concurrent.futures import Future

T = TypeVar("T")

_BUSY_S: Final = 30.0


def in_sync_thread(function: Callable[[], T]) -> T:
    """Call ``function`` in the thread that owns Django's database connection.

    In a coroutine run by ``async_to_sync()``, that is the thread which waits for the
    coroutine. Otherwise it is the current thread.
    """
    if (future := _submit(function)) is None:
        return function()
    try:
        return future.result(_BUSY_S)
    except TimeoutError:
        if not future.cancel():  # it has begun, so the connection's own limits apply
            return future.result()
    raise UsageError(
        "the task was not sent, because the thread of Django's connection was busy for"
        f" {_BUSY_S:g} s: write await sync_to_async(task.delay)(...)"
    )


def _submit(function: Callable[[], T]) -> Future[T] | None:
    if (asgiref := sys.modules.get("asgiref.sync")) is None:
        return None
    import asyncio

    if (executor := getattr(asgiref.AsyncToSync.executors, "current", None)) is None:
        return None
    try:
        asyncio.get_running_loop()
        future: Future[T] = executor.submit(function)
    except RuntimeError:  # this is no coroutine, or the thread no longer waits for it
        return None
    return future
