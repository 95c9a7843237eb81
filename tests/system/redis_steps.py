"""Steps in which Redis is replaced, or runs short of memory."""

import asyncio
import signal

from tests.system.steps import step


@step("fault", 4, sink=("redis",))
async def redis_planned_failover(system):
    """Promote a replica while the old primary is still writable, as Sentinel does."""
    replica = await system.broker.add_replica()
    await system.catch_up()
    async with system.broker.failover(
        replica, is_old_stopped=system.rng.random() < 0.5
    ):
        await system.write()
        if system.rng.random() < 0.5:
            await system.stop_relays(signal.SIGKILL)
        await system.settle()
        await asyncio.sleep(system.rng.choice([0.2, 4]))  # a position is due every 3 s
    await system.write()


@step("fault", 2, sink=("redis",))
async def redis_full_of_cache(system):
    async with system.broker.full_of_cache():
        await asyncio.sleep(
            system.rng.choice([0, 1.2])
        )  # memory is measured each second
        await system.write()
        await system.catch_up()
