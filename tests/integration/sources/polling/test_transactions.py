"""A polling relay leads without a long transaction."""

import asyncio
import time

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from cdc.relay.lock import key_of
from tests.integration.sources.polling.relays import initialized
from tests.servers.pgbouncer import pgbouncer
from tests.versions import with_oldest_and_newest
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

HOLDERS = """
SELECT array_agg(DISTINCT virtualtransaction) FROM pg_locks WHERE locktype = 'advisory'
   AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
"""
WAITERS = """
SELECT virtualtransaction FROM pg_locks WHERE NOT granted AND relation = %s::regclass
   AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
"""


@pytest.fixture(params=with_oldest_and_newest("18"))
def major(request):
    return request.param


async def test_leader_keeps_its_lock_without_blocking_a_pgbouncer_pause(relay):
    source = relay.source
    async with (
        pgbouncer(source.dsn) as dsn,
        relay.process(CDC_POSTGRES__DSN=dsn) as process,
        await psycopg.AsyncConnection.connect(
            make_conninfo(dsn, dbname="pgbouncer"),
            autocommit=True,
            cursor_factory=psycopg.AsyncClientCursor,
        ) as admin,
    ):
        await process.streaming()
        # This is how earlier releases, and a relay with a slot, take the lock.
        take = f"SELECT pg_try_advisory_xact_lock({key_of(relay.name)})"
        turns, deadline = set(), time.monotonic() + 30
        while len(turns) < 3:
            assert time.monotonic() < deadline
            assert not await source.value(take)
            turns.update(await source.value(HOLDERS))

        async with asyncio.timeout(20):
            await admin.execute("PAUSE")
        assert "pooler" in (await process.logged(event="retrying"))["remedy"]
        event = await source.insert_event()
        await admin.execute("RESUME")
        await relay.has(event)

    assert relay.ids() == [event]


@pytest.mark.parametrize("table", ["outbox", "pg_catalog.pg_sequence"])
async def test_transactions_waiting_for_a_locked_table_time_out(
    source_of, private_postgres, major, tmp_path, table
):
    """A starting relay reads ``pg_sequence`` through the client library."""
    # After autovacuum has invalidated the relation cache's init file, a new backend
    # opens every catalog during startup, where no timeout applies.
    server = private_postgres(major, settings={"autovacuum": "off"})
    source = await source_of(major, server=server)
    relay = await initialized(source, tmp_path)

    async def waiters():
        return {row["virtualtransaction"] for row in await source.fetch(WAITERS, table)}

    async def have_left(earlier):
        return earlier.isdisjoint(await waiters())

    async with relay.process() as leader, await source.open() as migration:
        await leader.streaming()
        await migration.execute(f"BEGIN; LOCK TABLE {table}")
        async with relay.process() as standby:
            if table == "outbox":
                await standby.standing_by(20)
            for _ in range(3):
                earlier = await eventually(waiters)
                await eventually(lambda earlier=earlier: have_left(earlier), 20)
            await migration.execute("COMMIT")
            await relay.has(await source.insert_event())
