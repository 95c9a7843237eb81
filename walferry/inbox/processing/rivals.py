"""Notices that two calls of ``run()`` split an event's effects between them.

An inbox applies an event once per name. If two calls with different handlers both get
it, the second takes it for a duplicate. Only calls in one process can notice that.
"""

import inspect
import threading
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final

from walferry.errors import UsageError

_REMEMBERED: Final = 10_000
_LOCK: Final = threading.Lock()
_RUNNING: Final[set[Call]] = set()


class Call:
    """One call of ``run()``, and the handler that it has given each recent event.

    Args:
        store: identifies the consumer's rows within a database.
        inbox: calls that share this object, or ``database``, have the same database.
        database: as the caller has passed it.

    """

    def __init__(self, store: object, inbox: object, database: object) -> None:
        self._store, self._inbox, self._database = store, inbox, database
        self._handlers = OrderedDict[str, object]()
        self._rivals: list[Call] = []

    async def run(self, loop: Callable[[], Awaitable[None]]) -> None:
        """Await the loop. Only the calls that run at the same time are its rivals."""
        with _LOCK:
            _RUNNING.add(self)
            for call in _RUNNING:
                call._rivals = [one for one in _RUNNING if call._shares_ids_with(one)]  # noqa: SLF001
        try:
            await loop()
        finally:
            with _LOCK:
                _RUNNING.remove(self)
                self._rivals = []

    def _shares_ids_with(self, other: Call) -> bool:
        is_same = other._inbox is self._inbox or other._database is self._database
        return other is not self and other._store == self._store and is_same

    def note(self, event_id: str, handler: object) -> None:
        """Remember a handler, before the commit that lets a rival go on."""
        with _LOCK:
            self._handlers[event_id] = handler
            if len(self._handlers) > _REMEMBERED:
                self._handlers.popitem(last=False)

    def require_same(self, event_id: str, handler: object) -> None:
        """Raise UsageError if a rival has given the event to other code."""
        for rival in self._rivals:
            other = rival._handlers.get(event_id)  # noqa: SLF001
            if None not in (other, handler) and _code(other) != _code(handler):
                names = (getattr(one, "__qualname__", one) for one in (other, handler))
                raise UsageError(
                    "event {} went to {}, so {} would never get it: give each call of"
                    " run() an Inbox with its own name".format(event_id, *names)
                )

    def require_sole_holder(
        self, event_id: str, queue: object, mapping: object
    ) -> None:
        """Raise UsageError if a rival holds the event, and its row cannot name both."""
        self.note(name := f"{queue!r} holds {event_id}", mapping)
        for rival in self._rivals:
            if _code(rival._handlers.get(name, mapping)) != _code(mapping):  # noqa: SLF001
                raise UsageError(
                    f"two consumer groups hold event {event_id}, and only one would get"
                    " it: give each call of run() an Inbox with its own name"
                )


def _code(handler: object) -> object:
    if isinstance(handler, Mapping):
        return {name: _code(one) for name, one in handler.items()}
    # Each call may have made its own closure, partial or object from the same code.
    if isinstance(handler, partial):
        return _code(handler.func)
    unwrapped = inspect.unwrap(handler) if callable(handler) else handler
    return getattr(unwrapped, "__code__", type(unwrapped))
