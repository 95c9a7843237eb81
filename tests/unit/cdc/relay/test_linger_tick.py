"""A linger's timer does not fire early."""

import asyncio

import uvloop

from cdc.relay.waiting import TICK_S

TIMERS = 200


def test_uvloop_timer_with_an_extra_tick_is_never_early() -> None:
    """Timers round to milliseconds; without the tick, one in twelve is early."""

    async def wake_ups() -> list[float]:
        loop = asyncio.get_running_loop()
        early: list[float] = []
        for number in range(TIMERS):
            due_at = loop.time() + 0.0013 + number * 1e-6
            woken = asyncio.Event()
            loop.call_at(due_at + TICK_S, woken.set)
            await woken.wait()
            early.append(loop.time() - due_at)
        return early

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        assert min(runner.run(wake_ups())) >= 0
