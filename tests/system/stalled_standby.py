"""A step in which commits wait for a synchronous standby, and a consumer looks."""

import asyncio
import contextlib
import signal

from tests.servers.synchronous_standby import NAME, SynchronousStandby
from tests.system.steps import step
from tests.system.waiting import Violation, until

_IS_SYNCHRONOUS = """
SELECT 1 FROM pg_stat_replication
HAVING array_agg(application_name) FILTER (WHERE sync_state <> 'async') = ARRAY[%s]
"""


@step("fault", 3)
async def stalled_standby(system):
    """The standby lags, and then stalls. No event may arrive before its row."""
    rng = system.rng
    await system.settle()
    async with _synchronous(system, rng.choice([NAME, NAME, "*", "ANY 1 (*)"])) as one:
        one.lag_s = rng.choice([0, 0.02, 0.1])
        await _look_up_rows(system, asyncio.create_task(_write(system, one)))
    await system.write()


async def _write(system, standby):
    await system.write()
    pause_s, kills = system.rng.choice([0.5, 2, 6]), system.rng.random() < 0.3
    async with asyncio.TaskGroup() as group:
        with standby.stalled():
            group.create_task(system.write())
            await asyncio.sleep(pause_s)
            if kills:
                await system.stop_relays(signal.SIGKILL)
                await system.start_relay()
                await asyncio.sleep(2)


async def _look_up_rows(system, writing):
    """Consume as a service does that reads the row of each event."""
    history = system.history
    seen = {record.number for record in await system.broker.records()}
    try:
        while not writing.done():
            arrived = {one.number for one in await system.broker.records()} - seen
            seen |= arrived
            missing = arrived and arrived - await system.application.rows()
            # Retention may have deleted a row whose commit has returned.
            if early := missing - history.committed.keys() - history.lost_in_failover:
                raise Violation("published before its row", f"events {sorted(early)}")
            await asyncio.sleep(0.02)
    finally:
        await writing


@contextlib.asynccontextmanager
async def _synchronous(system, names):
    database = system.database

    async def configure(value):
        await database.sql(f"ALTER SYSTEM SET synchronous_standby_names = '{value}'")
        await database.sql("SELECT pg_reload_conf()")

    async def is_only_standby():
        return await database.sql(_IS_SYNCHRONOUS, NAME)

    async with SynchronousStandby(database.dsn) as standby:
        await configure(names)
        if "*" in names:
            system.allowed_alarms.add("synchronous_standby")
        await until(is_only_standby, "Postgres passes the relay over")
        yield standby
        await configure("")
