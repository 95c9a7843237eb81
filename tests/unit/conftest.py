"""Fixtures for the unit tests."""

import asyncio
import time

import pytest

_TICK_S = 1e-5
"""Each reading advances the clock, so that it also moves while tasks never wait."""


@pytest.fixture
async def virtual_time():
    """Replace ``time.monotonic`` with a clock that skips ahead to the next timer.

    Timeouts then fire in the same order on any machine, and waiting takes no real time.
    It suits only tests without sockets, threads or subprocesses, for which the event
    loop would no longer wait.
    """
    selector = asyncio.get_running_loop()._selector
    select, now = selector.select, time.monotonic()

    def monotonic():
        nonlocal now
        now += _TICK_S
        return now

    def skip_wait(timeout):
        nonlocal now
        if timeout is None:
            return select(None)
        now += timeout
        return select(0)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "monotonic", monotonic)
        patch.setattr(selector, "select", skip_wait)
        yield
