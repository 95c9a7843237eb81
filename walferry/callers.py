"""Inspects the call stack where a framework offers no other way to detect a caller."""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import CodeType

_THREAD_POOLS: Final = ("anyio.", "trio.", "asgiref.", "concurrent.futures.")


def is_entered_by_thread_pool() -> bool:
    """Return whether a thread pool is entering a context manager for another thread.

    Context variables set in the pool's thread are invisible to the ``with`` block.
    """
    for module, code in _stack():
        is_entering = (
            code.co_flags & inspect.CO_GENERATOR or code.co_name == "__enter__"
        )
        if not is_entering and module not in {__name__, "contextlib"}:
            return module.startswith(_THREAD_POOLS)
    return False


def is_called_by(modules: tuple[str, ...], *, unless_inside: object) -> bool:
    """Return whether code from one of ``modules`` is on the call stack.

    The search stops at the function ``unless_inside``, so its callers do not count.
    """
    boundary = getattr(unless_inside, "__code__", None)
    for module, code in _stack():
        if module.startswith(modules):
            return True
        if code is boundary:
            break
    return False


def _stack() -> Iterator[tuple[str, CodeType]]:
    frame = inspect.currentframe()
    while frame is not None and (frame := frame.f_back) is not None:
        yield frame.f_globals.get("__name__", ""), frame.f_code
