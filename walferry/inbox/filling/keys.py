"""Reads the keys of a fill from any iterable, no further than the next batch."""

from collections.abc import AsyncIterable, Collection, Iterable, Sized
from itertools import islice
from typing import Any, Final

from walferry.errors import UsageError
from walferry.event import BINARY, key_text

type Keys = Iterable[object] | AsyncIterable[object]

# Postgres needs about 40 MB to look for so many.
_MOST_TO_LIST: Final = 500_000


class KeyQueue:
    """The keys that are still to be filled.

    Attributes:
        total: how many keys were given; None for an iterator.
        listed: all keys as the outbox has them, if they are known and few enough.
        done: how many of them are filled.

    """

    def __init__(self, keys: Keys, *, is_async: bool) -> None:
        if isinstance(keys, (str, *BINARY)) or not isinstance(
            keys, (Iterable, AsyncIterable)
        ):
            raise UsageError(f"fill() takes several keys: write keys=[{keys!r:.80}]")
        # Django's QuerySet is both, and its len() would query in the event loop.
        self._is_async = is_async and isinstance(keys, AsyncIterable)
        if not self._is_async and not isinstance(keys, Iterable):
            raise UsageError("asynchronous keys need asynchronous databases")
        self.total: int | None = None
        self.listed: list[str] | None = None
        given: Any = keys
        if isinstance(keys, Collection) and not self._is_async:
            self.total = len(keys)
            if self.total <= _MOST_TO_LIST:
                given = list(keys)
                self.listed = texts_of(given)
        self._rest: Any = aiter(given) if self._is_async else iter(given)
        self._next: list[object] = []
        self.done = 0

    async def peek(self, count: int) -> list[Any]:
        """Return the next keys, at most ``count``."""
        if not self._is_async:
            self._next += islice(self._rest, max(count - len(self._next), 0))
        while self._is_async and len(self._next) < count:
            try:
                self._next.append(await anext(self._rest))
            except StopAsyncIteration:
                break
        return self._next[:count]

    def advance(self, count: int) -> None:
        del self._next[:count]
        self.done += count


def texts_of(keys: Iterable[object]) -> list[str]:
    """Return keys as ``emit()`` stores them."""
    return [str(key) if type(key) is int else _text_of(key) for key in keys]


def _text_of(key: object) -> str:
    # It would match no event, although a driver may accept it in the copy's query.
    if not isinstance(key, str) and isinstance(key, Sized) and len(key) == 1:
        raise UsageError(
            f"the key {key!r:.80} looks like a row: pass its value, as with"
            " keys=(key for (key,) in rows)"
        )
    return key_text(key)
