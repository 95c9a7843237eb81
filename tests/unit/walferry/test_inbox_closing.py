"""A cancellation waits for a client to close, but a caller can still leave at once."""

import asyncio

from walferry.inbox.brokers.receiver import finish_closing


async def test_second_cancellation_ends_the_wait_but_not_the_closing():
    has_begun, may_end, has_ended = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def close():
        has_begun.set()
        await may_end.wait()
        has_ended.set()

    async with asyncio.timeout(30):
        caller = asyncio.create_task(finish_closing(close()))
        await has_begun.wait()
        caller.cancel()
        await asyncio.wait([caller], timeout=0.01)
        assert not caller.done()

        caller.cancel()
        await asyncio.wait([caller])
        assert caller.cancelled()
        may_end.set()
        await has_ended.wait()
