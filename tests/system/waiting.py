"""Waiting that is cheap enough for many concurrent runs on a slow machine."""

import asyncio
import time

PATIENCE_S = 120.0


class Violation(AssertionError):
    """A broken guarantee. Shrinking keeps its ``kind`` the same."""

    def __init__(self, kind, detail):
        super().__init__(f"{kind}: {detail}")
        self.kind = kind


async def until(condition, what):
    """Return the first true result of an async condition, polling with backoff."""
    deadline, pause_s = time.monotonic() + PATIENCE_S, 0.02
    while not (result := await condition()):
        if time.monotonic() > deadline:
            raise Violation("stuck", f"not within {PATIENCE_S:g} s: {what}")
        await asyncio.sleep(pause_s)
        pause_s = min(pause_s * 1.5, 0.5)
    return result
