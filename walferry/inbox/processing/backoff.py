"""The waits between the tries at a message that is not stored."""

import random
from collections.abc import Iterator
from itertools import repeat
from typing import Final

_FIRST_S: Final = 1.0
_MIN_S: Final = 0.05
_MAX_S: Final = 10.0


def after_failures(delay_s: float | None) -> Iterator[float]:
    """Yield the wait after each failed attempt: ``delay_s``, or a doubling one."""
    return _doubling(_FIRST_S) if delay_s is None else repeat(delay_s)


def after_transient_errors(delay_s: float | None) -> Iterator[float]:
    """Yield doubling waits. Jitter keeps deadlocked consumers from colliding again."""
    for wait_s in _doubling(_FIRST_S if delay_s is None else max(delay_s, _MIN_S)):
        yield wait_s * random.uniform(0.5, 1)  # noqa: S311


def _doubling(first_s: float) -> Iterator[float]:
    wait_s = first_s
    while True:
        yield wait_s
        wait_s = min(wait_s * 2, max(first_s, _MAX_S))
