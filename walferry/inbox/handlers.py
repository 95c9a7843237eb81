"""Chooses and calls a message's handler, and recognizes one that cannot work."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from typing import Any, Final, TypeAlias, TypeVar

from walferry.errors import PermanentError, UsageError
from walferry.inbox.message import Message

T = TypeVar("T")
Handler: TypeAlias = Callable[[Any, Message], T]
Handlers: TypeAlias = Handler[T] | Mapping[str, Handler[T]]

_SIGNATURE: Final = "the handler {} must be a function of (connection, event)"


class Misuse(UsageError):
    """A mistake in the call, which must not be counted against the message."""


def check(handlers: object) -> None:
    """Raise UsageError unless this is a handler, or a mapping from types to them."""
    by_type = handlers if isinstance(handlers, Mapping) else {"": handlers}
    if not by_type or not all(isinstance(name, str) for name in by_type):
        raise UsageError(
            "the handlers would match no event: name each type as text, as in"
            " {'OrderPlaced': bill}"
        )
    for handler in by_type.values():
        if not _accepts_arguments(handler):
            raise UsageError(_SIGNATURE.format(_name(handler)))


def is_skipped(handlers: Handlers[Any], message: Message) -> bool:
    """Return whether the message has a type that the consumer does not handle."""
    if not isinstance(handlers, Mapping):
        return False
    return (name := message.type) is not None and name not in handlers


async def call(
    handlers: Handlers[Any], connection: Any, message: Message, *, is_async: bool
) -> None:
    """Run the message's handler; raise Misuse if it could not handle any message."""
    handler = _choose(handlers, message)
    try:
        result = handler(connection, message)
        if is_async and inspect.isawaitable(result):
            await result
            return
    except (TypeError, AttributeError) as error:
        if _is_miscalled(handler, error) or _is_swapped(connection, message, error):
            raise Misuse(f"{_SIGNATURE.format(_name(handler))}: {error}") from error
        raise
    except BaseException as error:
        if _is_foreign_cancellation(error, is_async=is_async):
            raise RuntimeError("the handler awaited a cancelled task") from error
        raise
    if result is not None or is_async:
        _check_result(result, is_async=is_async)


def require_open(connection: Any) -> None:
    """Raise Misuse if a handler has closed Django's connection, as if by an outage."""
    if getattr(connection, "closed_in_transaction", False):
        raise Misuse(
            "the handler closed its database connection, and was rolled back: remove"
            " its close_old_connections() or close(), as the inbox reconnects by itself"
        )


def _check_result(result: object, *, is_async: bool) -> None:
    """Raise Misuse if the result comes from the wrong kind of function."""
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise Misuse("the handler is a generator and never ran: remove its yield")
    if is_async or inspect.isawaitable(result):
        if inspect.iscoroutine(result):
            result.close()
        raise Misuse(
            "the handler does not match the connection: use 'async def' with an"
            " asynchronous connection and 'def' with a synchronous one"
        )


def _choose(handlers: Handlers[Any], message: Message) -> Handler[Any]:
    if not isinstance(handlers, Mapping):
        return handlers
    # Skipping would silently lose every event of a relay that sends no types.
    if (name := message.type) is None:
        raise PermanentError(
            "the message has no header 'type' to choose a handler by: retry it with a"
            " single function, or discard it"
        )
    # Only a parked message gets here, and its row may be the last copy.
    if name not in handlers:
        raise LookupError(f"{name!r} has no handler: add one, or discard the message")
    return handlers[name]


def _is_foreign_cancellation(error: BaseException, *, is_async: bool) -> bool:
    """Return whether something that a handler awaits was cancelled, and not we."""
    import asyncio

    if not isinstance(error, asyncio.CancelledError):
        return False
    task = asyncio.current_task() if is_async else None
    return not (task and task.cancelling())


def _accepts_arguments(handler: Any) -> bool:
    try:
        # A decorator may supply further arguments to the function that it wraps.
        inspect.signature(handler, follow_wrapped=False).bind(None, None)
    except TypeError:
        return False
    except ValueError:  # a compiled function need not have a signature
        pass
    return True


def _is_miscalled(handler: Any, error: Exception) -> bool:
    """Return whether the function behind a decorator has refused its arguments."""
    wrapped = inspect.unwrap(handler)
    is_named = str(error).startswith(f"{_name(wrapped)}() ")
    return is_named and not _accepts_arguments(wrapped)


def _is_swapped(connection: Any, message: Message, error: Exception) -> bool:
    """Return whether a handler has taken its arguments in the opposite order."""
    if not isinstance(error, AttributeError):
        return False
    if error.obj is message:
        return error.name in {"execute", "cursor", "add"}
    return error.obj is connection and hasattr(message, error.name or "")


def _name(handler: object) -> str:
    return getattr(handler, "__qualname__", None) or repr(handler)
