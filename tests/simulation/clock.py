"""Virtual time that, unlike the fixture ``virtual_time``, repeats a run exactly."""

import asyncio
import random
from unittest.mock import patch


class _VirtualLoop(asyncio.BaseEventLoop):
    """Skips to the next timer."""

    def __init__(self):
        super().__init__()
        self._selector, self._now = self, 0.0

    def time(self):
        return self._now

    def select(self, timeout):
        self._now += timeout + 1e-7

    def _process_events(self, _events):
        pass


def run_on_virtual_time(main, seed):
    """Return the result of a coroutine. The seed is for the product's jitter."""
    state, loop = random.getstate(), _VirtualLoop()
    random.seed(seed)
    try:
        with patch("time.monotonic", loop.time):
            return loop.run_until_complete(main)
    finally:
        loop.close()
        random.setstate(state)
