"""The server ends the transactions of a frozen relay, and slow jobs still finish."""

import asyncio
import signal
from contextlib import AsyncExitStack

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from tests.integration.retention.pruning import INSERT, certain, count, pruned
from tests.integration.sources.polling.relays import initialized, insert
from tests.servers.pgbouncer import pgbouncer
from tests.servers.postgres import OUTBOX, connect
from tests.waiting import eventually

pytestmark = [pytest.mark.postgres, pytest.mark.faults, pytest.mark.slow]

PATIENCE_S = 15
"""Three times the limit."""
LEASE = {"CDC_POLLING__LEASE_S": "5"}

OPEN = """
SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()
   AND application_name LIKE 'walferry%%' AND xact_start IS NOT NULL
"""
BLOCKED = """
SELECT count(*) FROM pg_stat_activity
 WHERE datname = current_database() AND wait_event = 'ClientWrite'
"""
SLOW_DELETES = """
CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    PERFORM pg_catalog.pg_sleep(0.1);
    INSERT INTO public.deletes VALUES (pg_catalog.pg_current_xact_id());
    RETURN OLD;
END $$;
CREATE TABLE deletes (txid xid8);
CREATE TRIGGER slow BEFORE DELETE ON outbox FOR EACH ROW EXECUTE FUNCTION slow();
"""
# Stands in for rows that are slow to read. The relay prints a value with concat() if
# its type has a user-defined cast.
SLOW_READS = """
CREATE CAST (jsonb AS text) WITH FUNCTION jsonb_pretty;
CREATE FUNCTION pg_catalog.concat(value jsonb) RETURNS text LANGUAGE sql AS $$
    SELECT value::text FROM pg_catalog.pg_sleep(coalesce((value ->> 'sleep')::float, 0))
$$
"""
SLOW_EVENTS = """
INSERT INTO outbox (aggregatetype, aggregateid, type, payload)
SELECT 'order', '1', 'created', jsonb_build_object('sleep', seconds)
  FROM unnest(%s::float8[]) AS seconds RETURNING id::text
"""


async def console_of(dsn):
    return await psycopg.AsyncConnection.connect(
        make_conninfo(dsn, dbname="pgbouncer"),
        autocommit=True,
        cursor_factory=psycopg.AsyncClientCursor,
    )


async def test_frozen_leader_does_not_block_a_pgbouncer_pause(source_of, tmp_path):
    relay = await initialized(await source_of("18"), tmp_path)
    async with (
        pgbouncer(relay.source.dsn) as dsn,
        relay.process(CDC_POSTGRES__DSN=dsn, **LEASE) as leader,
        await console_of(dsn) as admin,
    ):
        await leader.streaming()
        leader.signal(signal.SIGSTOP)
        async with asyncio.timeout(PATIENCE_S):
            await admin.execute("PAUSE")
        await admin.execute("RESUME")
        event = await relay.source.insert_event()
        leader.signal(signal.SIGCONT)
        await relay.has(event)

    assert relay.ids() == [event]


@pytest.mark.parametrize("is_pooled", [False, True])
async def test_server_ends_the_query_of_a_leader_frozen_while_reading(
    source_of, tmp_path, is_pooled
):
    source = await source_of("18")
    relay = await initialized(source, tmp_path)
    await source.execute(SLOW_READS)

    async def is_reading():
        return await source.value(BLOCKED.replace("ClientWrite", "PgSleep"))

    async def has_no_transaction():
        return not await source.value(OPEN)

    async with AsyncExitStack() as stack:
        dsn = await stack.enter_async_context(pgbouncer(source.dsn))
        admin = await stack.enter_async_context(await console_of(dsn))
        await admin.execute("SET tcp_user_timeout = 5000")
        writer = await stack.enter_async_context(await connect(source.dsn))
        leader = await stack.enter_async_context(
            relay.process(CDC_POSTGRES__DSN=dsn if is_pooled else source.dsn, **LEASE)
        )
        await leader.streaming()
        async with writer.transaction():
            cursor = await writer.execute(SLOW_EVENTS, [[2.0]])
            ids = [row["id"] for row in await cursor.fetchall()]
            ids += await insert(writer, 50, padding=1_000_000)
        await eventually(is_reading)
        leader.signal(signal.SIGSTOP)
        await eventually(lambda: source.value(BLOCKED))
        await eventually(has_no_transaction, PATIENCE_S)
        async with asyncio.timeout(PATIENCE_S):
            await admin.execute("PAUSE")
        await admin.execute("RESUME")
        leader.signal(signal.SIGCONT)
        await relay.has(*ids, deadline_s=60)

    assert relay.ids() == ids


async def test_poll_that_is_too_slow_for_one_query_is_published(source_of, tmp_path):
    source = await source_of("18")
    relay = await initialized(source, tmp_path)
    await source.execute(SLOW_READS)
    ids = [row["id"] for row in await source.fetch(SLOW_EVENTS, [0.0, 6.0, 0.0])]

    async with relay.process():
        await relay.has(*ids, deadline_s=90)

    assert relay.ids() == ids


async def test_slow_deletes_are_divided_into_short_transactions(source_of):
    source = await source_of("18", "pgoutput")
    await source.execute(OUTBOX)
    await source.execute("CREATE INDEX ON outbox (created_at)")
    await source.execute(SLOW_DELETES)
    await source.execute(INSERT, "2 hours", 60)

    done = await pruned(source, await certain(source))

    assert (done.deleted, await count(source)) == (60, 0)
    largest = "SELECT count(*) FROM deletes GROUP BY txid ORDER BY 1 DESC LIMIT 1"
    assert await source.value(largest) < 50
