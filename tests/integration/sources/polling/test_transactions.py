"""A polling relay leads without a long transaction."""

import asyncio
import time

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from cdc.relay.lock import key_of
from tests.servers.pgbouncer import pgbouncer

pytestmark = pytest.mark.postgres

HOLDERS = """
SELECT array_agg(DISTINCT virtualtransaction) FROM pg_locks WHERE locktype = 'advisory'
   AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
"""


async def test_lock_is_never_free_between_turns_and_pause_completes(relay):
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
        event = await source.insert_event()
        await admin.execute("RESUME")
        await relay.has(event)

    assert relay.ids() == [event]
