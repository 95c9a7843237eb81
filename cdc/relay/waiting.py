"""What the relay's tasks must allow for when they wait."""

import asyncio
from collections.abc import Awaitable
from typing import Final

from cdc.errors import Interrupted

TICK_S: Final = 0.001
"""uvloop counts whole milliseconds, and may wake up just before it is due."""


async def uncancelled[T](asked: Awaitable[T], what: str) -> T:
    """Await ``asked``; raise Interrupted if it is cancelled but our own task is not.

    A task group treats a cancelled task as finished and continues without it, so a
    stray CancelledError would go unnoticed. ``what`` names the work in the error.
    """
    try:
        return await asked
    except asyncio.CancelledError as exc:
        task = asyncio.current_task()
        if task is not None and task.cancelling():
            raise
        raise Interrupted(f"{what} was cancelled, and not by the relay") from exc
