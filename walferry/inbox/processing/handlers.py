"""Chooses and calls a message's handler, and recognizes one that cannot work.

A held event is not tried again while a plain ``dict`` still holds its type. Any other
mapping may match more types than it lists, so it retries the event like a parked one.

Mapping a type to None deletes its held events, without recording their ids, once each
queue that delivered them agrees. An event that had a handler when it arrived may belong
to another mapping of the same inbox, so it stays parked.
"""

import inspect
import shlex
from annotationlib import Format
from collections.abc import Callable, Mapping
from typing import Any, Final, NoReturn
lazy from types import TracebackType

from walferry.errors import PermanentError, UsageError
from walferry.inbox.message import Message
from walferry.inbox.processing.failures import ParkedMessage
from walferry.inbox.states import NO_HANDLER, Held
from walferry.inbox.tables import SCHEMA

type Handler[T] = Callable[[Any, Message], T]
type Handlers[T] = Handler[T] | Mapping[str, Handler[T] | None]

OTHERS: Final = "*"
NO_CHOICE: Final = (
    'the handlers do not say what happens to other event types. Add "*": walferry.hold'
    " to keep such an event until a release names its type, and map each type that you"
    ' do not need to None. Or add "*": None to ignore them all, which also loses a new'
    " or misspelt type"
)
_SIGNATURE: Final = "the handler {} must be a function of (connection, event)"


class Misuse(UsageError):
    """A mistake in the call, which must not be counted against the message."""


def hold(_connection: Any, event: Message, /) -> NoReturn:
    """Keep an event, and the later ones of its key, until its type has a handler.

    Use it as the entry ``"*"`` of a mapping of handlers. The event is parked at once. A
    release that maps its type to a function applies it, and one that maps it to None
    deletes it; neither needs a command.
    """
    raise held(repr(event.type))


def held(quoted_types: str) -> Held:
    """Return the error for held events. Their rows name their type with its text."""
    return Held(f"{quoted_types}{NO_HANDLER}: add one, or map the type to None")


class Checker:
    """Validates handlers, which ``process()`` is given again with every message."""

    def __init__(self) -> None:
        # A copy, which a change to the caller's mapping cannot outdate.
        self._last_valid: dict[str, object] | None = None

    def check(self, handlers: object) -> bool:
        """Raise UsageError unless this is a handler, or maps types to them.

        Returns whether it is another mapping than the last.
        """
        if not isinstance(handlers, Mapping):
            _require_signature(handlers)
        elif handlers != self._last_valid:
            if not handlers or not all(isinstance(name, str) for name in handlers):
                raise UsageError(
                    "the handlers would match no event: name each type as text, as in"
                    ' {"OrderPlaced": bill, "*": walferry.hold}'
                )
            for handler in handlers.values():
                if handler is not None:
                    _require_signature(handler)
            self._last_valid = dict(handlers)
            return True
        return False


def lacks_choice(handlers: object) -> bool:
    """Return whether this is a mapping that says nothing about other types."""
    return isinstance(handlers, Mapping) and OTHERS not in handlers


def look_up(handlers: Handlers[Any], message: Message) -> Handler[Any] | None:
    """Return what the handlers say about a message's type; None to ignore it."""
    if not isinstance(handlers, Mapping):
        return handlers
    # Ignoring would silently lose every event of a relay that sends no types.
    if (name := message.type) is None:
        return _refuse_untyped
    return handlers.get(name if name in handlers else OTHERS, hold)


def handled_types(handlers: Handlers[Any]) -> list[str]:
    """Return the types that have a handler; none if they cannot all be named."""
    if type(handlers) is not dict or handlers.get(OTHERS) not in (None, hold):
        return []
    return [name for name, one in handlers.copy().items() if one not in (None, hold)]


def held_types(handlers: Handlers[Any]) -> tuple[list[str], bool]:
    """Return the quoted types that differ from all others, and if those are held."""
    # Any other mapping may match more types than it lists, as by a pattern.
    if type(handlers) is not dict:
        return [], False
    entries = handlers.copy()
    holds_others = entries.get(OTHERS, hold) is hold
    differing = (name for name, one in entries.items() if (one is hold) != holds_others)
    # As in an error, also for a member of an enum.
    quoted = [str.__repr__(name).partition(NO_HANDLER)[0] for name in differing]
    return quoted, holds_others


def key_of(handlers: Handlers[Any], message: Message) -> str:
    """Return the message's type if that has an entry of its own, or else ``"*"``."""
    name = message.type
    is_named = isinstance(handlers, Mapping) and name in handlers
    return name if is_named and name is not None else OTHERS


def ignoring_keys(handlers: Handlers[Any]) -> list[str]:
    """Return the keys that are mapped to None, as text also if they are of an enum."""
    entries = handlers.items() if isinstance(handlers, Mapping) else ()
    return [str.__str__(name) for name, handler in entries if handler is None]


def choose(
    handlers: Handlers[Any], message: Message, consumer: str, schema: str
) -> Handler[Any]:
    """Return the function for a message, or raise if a stored one has lost it."""
    handler = look_up(handlers, message)
    # It had a handler when it was stored, perhaps in another mapping of this inbox.
    had_handler = isinstance(message, ParkedMessage) and not message.was_held
    if handler is None:
        words = [consumer, "--type", str(message.type)]
        words += ["--schema", schema] * (schema != SCHEMA)
        raise LookupError(
            f"{message.type!r} is now ignored, but this event was stored for a handler:"
            " restore the handler, or discard all stored events of the type, which is"
            f" final: walferry inbox discard {shlex.join(words)}"
        )
    if handler is hold and had_handler:
        raise LookupError(
            f"{message.type!r} has no handler: add one, or discard the message"
        )
    return handler


async def call(
    handler: Handler[Any], connection: Any, message: Message, *, is_async: bool
) -> None:
    """Run the message's handler; raise Misuse if it could not handle any message."""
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


def own_traceback(error: Exception) -> TracebackType | None:
    """Return an error's traceback from its handler on, or else all of it.

    Our frames before that are always the same, and formatting each takes about as long
    as a query.
    """
    entry = error.__traceback__
    while entry and entry.tb_frame.f_code is not call.__code__:
        entry = entry.tb_next
    return (entry and entry.tb_next) or error.__traceback__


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


def _refuse_untyped(_connection: Any, _message: Message) -> NoReturn:
    raise PermanentError(
        "the message has no header 'type' to choose a handler by: retry it with a"
        " single function, or discard it"
    )


def _is_foreign_cancellation(error: BaseException, *, is_async: bool) -> bool:
    """Return whether something that a handler awaits was cancelled, and not we."""
    import asyncio

    if not isinstance(error, asyncio.CancelledError):
        return False
    task = asyncio.current_task() if is_async else None
    return not (task and task.cancelling())


def _require_signature(handler: object) -> None:
    if not _accepts_arguments(handler):
        raise UsageError(_SIGNATURE.format(_name(handler)))


def _accepts_arguments(handler: Any) -> bool:
    # signature() is slow, and a caller may make new closures for each message.
    if inspect.isfunction(handler):
        code = handler.__code__
        if (code.co_argcount, code.co_kwonlyargcount) == (2, 0):
            return True
    try:
        # A decorator may supply further arguments to the function that it wraps.
        # Its annotations may name types that exist only for a type checker.
        inspect.signature(
            handler, follow_wrapped=False, annotation_format=Format.STRING
        ).bind(None, None)
    except TypeError:
        return False
    except ValueError:  # a compiled function need not have a signature
        pass
    return True


def _is_miscalled(handler: Any, error: Exception) -> bool:
    """Return whether the function behind a decorator has refused its arguments."""
    wrapped = inspect.unwrap(handler)
    is_blamed = str(error).startswith(f"{_name(wrapped)}() ")
    return is_blamed and not _accepts_arguments(wrapped)


def _is_swapped(connection: Any, message: Message, error: Exception) -> bool:
    """Return whether a handler has taken its arguments in the opposite order."""
    if not isinstance(error, AttributeError):
        return False
    if error.obj is message:
        return error.name in {"execute", "cursor", "add"}
    return error.obj is connection and hasattr(message, error.name or "")


def _name(handler: object) -> str:
    return getattr(handler, "__qualname__", None) or repr(handler)
