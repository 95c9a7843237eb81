"""Nothing approves a slot that still waits for an open transaction."""

import asyncio
from contextlib import asynccontextmanager

import psycopg
import pytest

from cdc.embedded import EmbeddedRelay
from cdc.errors import RequirementMissing
from cdc.testing import MemorySink
from tests.waiting import eventually

pytestmark = pytest.mark.postgres


@asynccontextmanager
async def open_transaction(source):
    async with await psycopg.AsyncConnection.connect(source.dsn) as job:
        await job.execute("SELECT pg_current_xact_id()")
        yield


def embedded(source):
    settings = {"CDC_POSTGRES__DSN": source.dsn, "CDC_SLOT__NAME": source.slot}
    return EmbeddedRelay(settings, sink=MemorySink(), init=True)


async def test_slot_of_another_session_is_refused_until_it_is_ready(project):
    source = project.source
    await project.cdc("init", "--yes")
    await source.drop_slot()
    create = f"SELECT pg_create_logical_replication_slot('{source.slot}', 'pgoutput')"

    async with await psycopg.AsyncConnection.connect(source.dsn) as administrator:
        async with open_transaction(source):
            creation = asyncio.create_task(administrator.execute(create))
            await eventually(source.slot_row)

            assert "slots why" in await project.cdc("init", "--yes", code=3)
            assert "slot.ready" in await project.check("failure")
            with pytest.raises(RequirementMissing, match="still being created"):
                await asyncio.to_thread(embedded(source).start)
        await creation

    await project.cdc("init", "--yes")
    assert not await project.check("failure")


async def test_worker_waits_for_the_one_that_creates_the_slot(project):
    source = project.source
    first, second = embedded(source), embedded(source)

    async def both_want_the_lock():
        sessions = await source.fetch(
            "SELECT pid FROM pg_stat_activity WHERE datname = current_database()"
            " AND starts_with(query, 'SELECT pg_try_advisory_xact_lock')"
        )
        return len(sessions) == 2

    try:
        async with open_transaction(source):
            starts = [asyncio.create_task(asyncio.to_thread(first.start))]
            await eventually(source.slot_row, 60)
            starts.append(asyncio.create_task(asyncio.to_thread(second.start)))
            await eventually(both_want_the_lock)
            assert not any(start.done() for start in starts)
        await asyncio.gather(*starts)
    finally:
        for relay in (first, second):
            await asyncio.to_thread(relay.stop)
