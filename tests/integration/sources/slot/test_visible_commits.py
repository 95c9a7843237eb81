"""No event is published before its commit is visible, and no commit is released."""

import asyncio
import os
import signal
import socket
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from tests.integration.audit.stage import UNHEALTHY, ask
from tests.relays.harness import Relay
from tests.relays.process import program
from tests.relays.to_file import FileRelay
from tests.servers.postgres import connect
from tests.servers.receiver import Receiver
from tests.servers.synchronous_standby import NAME, SynchronousStandby
from tests.versions import with_oldest_and_newest
from tests.waiting import eventually
from walferry_base.lsn import Lsn

pytestmark = pytest.mark.postgres

EVENT = """
INSERT INTO outbox (aggregatetype, aggregateid, type) VALUES ('order', '1', 'created')
RETURNING id::text
"""
NO_EVENT = "INSERT INTO orders DEFAULT VALUES RETURNING id"
REPORTED = """
SELECT FROM pg_stat_replication JOIN pg_replication_slots ON pid = active_pid
 WHERE reply_time > %s
"""


@pytest.fixture
async def cluster_of(private_postgres, source_of, tmp_path):
    """Make a relay with an ordinary role, and a standby for which commits wait."""
    async with AsyncExitStack() as stack:

        async def make(major="18", plugin="pgoutput", names=NAME):
            server = private_postgres(
                major, settings={"synchronous_standby_names": names}
            )
            # Postgres prefers the first walsender, so keep that place for the relay.
            async with await connect(make_conninfo(server.dsn(), replication="true")):
                standby = SynchronousStandby(server.dsn())
                await stack.enter_async_context(standby)
            source = await source_of(major, plugin, server=server)
            await source.create_outbox()
            await source.execute(
                "CREATE TABLE orders (id serial); CREATE ROLE relay LOGIN REPLICATION;"
                " GRANT SELECT ON outbox TO relay"
            )
            role = {"CDC_POSTGRES__DSN": make_conninfo(source.dsn, user="relay")}
            shop = FileRelay(source=source, path=tmp_path / "events", overrides=role)
            return shop, standby

        yield make


@asynccontextmanager
async def waiting_commit(source, statement=EVENT, level="on"):
    """Yield a row's id once its commit waits; assert that it waits until the end."""
    async with await connect(source.dsn) as writer:
        await writer.execute(f"SET synchronous_commit = {level}; BEGIN")
        row = await (await writer.execute(statement)).fetchone()
        committing = asyncio.create_task(writer.execute("COMMIT"))
        waits = "SELECT FROM pg_stat_activity WHERE pid = %s AND wait_event = 'SyncRep'"
        pid = writer.info.backend_pid
        try:
            await eventually(lambda: source.fetch(waits, pid))
            yield row["id"]
            assert await source.fetch(waits, pid)
        finally:
            # The backend goes on waiting, and commits once the standby answers.
            cut_off(writer)
            await asyncio.gather(committing, return_exceptions=True)


def cut_off(connection):
    with socket.socket(fileno=os.dup(connection.pgconn.socket)) as line:
        line.shutdown(socket.SHUT_RDWR)


async def local_event(source):
    """Commit an event that does not wait for the standby."""
    async with await connect(source.dsn) as writer:
        await writer.execute("SET synchronous_commit = local")
        return (await (await writer.execute(EVENT)).fetchone())["id"]


async def wal_end(source):
    return Lsn.parse(await source.value("SELECT pg_current_wal_lsn()::text"))


async def reports(source, count):
    """Wait until the server has had this many more status updates from the relay."""
    for _ in range(count):
        now = await source.value("SELECT now()")
        await eventually(lambda now=now: source.fetch(REPORTED, now))


async def names_standby(shop):
    async def is_named():
        status = await ask(shop, "status", code=UNHEALTHY)
        return NAME in status["problems"][0]["reason"]

    await eventually(is_named, 60)


@pytest.mark.parametrize("major", with_oldest_and_newest("18"))
async def test_event_waits_for_its_commit_and_the_status_says_why(cluster_of, major):
    shop, standby = await cluster_of(major)
    source = shop.source
    async with shop.process() as relay:
        await shop.has(first := await source.insert_event())

        with standby.stalled():
            async with waiting_commit(source) as held:
                behind_held = await wal_end(source)
                later = await local_event(source)
                assert NAME in (await relay.logged(event="standby_awaited"))["reason"]
                await names_standby(shop)
                assert shop.ids() == [first]
                assert await shop.slot_at() < behind_held

        await shop.has(later)
        await relay.streaming()
        assert await relay.stop() == 0
    assert shop.ids() == [first, held, later]


async def test_held_event_survives_a_stop_with_wal2json(cluster_of):
    shop, standby = await cluster_of("15", "wal2json")
    source = shop.source
    first = await source.insert_event()
    with standby.stalled():
        async with waiting_commit(source) as held, shop.process() as relay:
            await shop.has(first)
            await reports(source, 2)
            assert await relay.stop() == 0
            assert shop.ids() == [first]

    later = await shop.run_once(1)
    assert shop.ids() == [first, held, *later]


@pytest.mark.parametrize("major", with_oldest_and_newest("18"))
@pytest.mark.parametrize(
    "names", ["*", pytest.param("ANY 1 (*)", marks=pytest.mark.slow)]
)
async def test_relay_does_not_stand_in_for_a_stalled_standby(cluster_of, names, major):
    """An event that does not wait carries the relay's position past those that do."""
    shop, standby = await cluster_of(major, names=names)
    source = shop.source
    async with shop.process() as relay:
        await shop.has(await source.insert_event())

        with standby.stalled():
            async with (
                waiting_commit(source, NO_EVENT),
                waiting_commit(source, NO_EVENT, "remote_write"),
            ):
                await shop.has(await local_event(source))
                await reports(source, 4)

        before = await wal_end(source)
        await shop.has(await source.insert_event())

        async def has_advanced():
            return await shop.slot_at() > before

        await eventually(has_advanced)
        assert await relay.stop() == 0


@pytest.mark.slow
async def test_relay_prompts_a_lost_reply_and_otherwise_commits_nothing(cluster_of):
    """A stall that ends in silence stands for a reply that Postgres has ignored."""
    shop, standby = await cluster_of(names="*")
    source, standby.report_s = shop.source, 60
    waits = "SELECT count(*) = 0 FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
    next_xid = "SELECT pg_snapshot_xmax(pg_current_snapshot())::text"
    await source.execute("ALTER SYSTEM SET autovacuum = off")
    await source.execute("SELECT pg_reload_conf()")
    async with shop.process():
        await shop.has(await source.insert_event())
        for _ in range(2):  # every 15 s, the server writes WAL by itself
            with standby.stalled():
                async with waiting_commit(source, NO_EVENT):
                    await reports(source, 1)
            await eventually(lambda: source.value(waits), 6)

        async def monitor_rounds(count):
            asked = "SELECT FROM pg_stat_activity WHERE usename = 'relay' AND"
            for _ in range(count):
                now = await source.value("SELECT now() + interval '1.5 s'")
                again = f"{asked} backend_type = 'client backend' AND query_start > %s"
                await eventually(lambda q=again, now=now: source.fetch(q, now))
            return await source.value(next_xid)

        assert await monitor_rounds(1) == await monitor_rounds(2)


@pytest.mark.parametrize("names", [NAME, pytest.param("*", marks=pytest.mark.slow)])
async def test_fast_shutdown_drains_the_slot(cluster_of, names):
    shop, standby = await cluster_of(names=names)
    source, standby.lag_s = shop.source, 0.05

    async def write():
        with suppress(psycopg.OperationalError):
            async with await connect(source.dsn) as writer:
                while True:
                    await writer.execute(EVENT)

    async with shop.process(), asyncio.TaskGroup() as group:
        for _ in range(3):
            group.create_task(write())
        await eventually(lambda: len(shop.ids()) > 20)
        await source.disconnect()
        await asyncio.to_thread(source.server.stop)

    await asyncio.to_thread(source.server.start)
    rows = await source.fetch("SELECT id::text FROM outbox")
    assert sorted(shop.ids()) == sorted(row["id"] for row in rows)


async def test_fast_shutdown_after_an_analyze_drains_the_slot(cluster_of):
    """The stream then describes the table again, and the catalog cannot be read."""
    shop, _ = await cluster_of(names="")
    source = shop.source

    async def is_refused():
        with suppress(psycopg.OperationalError):
            await (await connect(source.dsn)).close()
            return False
        return True

    async with shop.process() as relay:
        await relay.streaming()
        await shop.has(first := await source.value(EVENT))
        relay.signal(signal.SIGSTOP)
        await source.execute("ANALYZE outbox")
        last = [await source.value(EVENT) for _ in range(3)]
        await source.disconnect()
        stopping = asyncio.create_task(asyncio.to_thread(source.server.stop))
        await eventually(is_refused)
        relay.signal(signal.SIGCONT)
        await stopping

    await asyncio.to_thread(source.server.start)
    assert shop.ids() == [first, *last]


async def test_resnapshot_waits_for_a_commit_in_its_snapshot(cluster_of):
    """A new slot awaits two generations of transactions, but not what commits later."""
    shop, standby = await cluster_of()
    source = shop.source
    shop.overrides.clear()
    earlier = await shop.run_once(1)
    await source.drop_slot()
    awaits = "SELECT FROM pg_locks WHERE NOT granted AND transactionid::text = %s"
    asks = (
        "SELECT FROM pg_stat_activity WHERE backend_type = 'walsender'"
        " AND query LIKE '%pg_current_snapshot()'"
    )

    async def begin(connection):
        await connection.execute("BEGIN")
        cursor = await connection.execute("SELECT pg_current_xact_id()::text AS xid")
        return (await cursor.fetchone())["xid"]

    async with await connect(source.dsn) as one, await connect(source.dsn) as two:
        first = await begin(one)
        recovering = asyncio.create_task(shop.succeeds("resnapshot", "--yes"))
        await eventually(lambda: source.fetch(awaits, first))
        second = await begin(two)
        await one.execute("ROLLBACK")
        await eventually(lambda: source.fetch(awaits, second))
        with standby.stalled():
            async with waiting_commit(source) as held:
                await two.execute("ROLLBACK")
                for _ in range(5):
                    now = await source.value("SELECT now()::text")
                    again = f"{asks} AND query_start > '{now}'"
                    await eventually(lambda again=again: source.fetch(again))
                assert shop.ids() == earlier
        await recovering

    assert shop.ids() == [*earlier, held]
    assert shop.headers("cdc.replay")[-1]


async def test_polling_relay_survives_the_late_commit_of_a_killed_one(cluster_of):
    shop, standby = await cluster_of()
    source, shop.overrides = shop.source, {}
    await shop.succeeds("switch", "polling", "--yes")
    shop.overrides["CDC_SOURCE"] = "polling"
    waits = "SELECT count(*) >= %s FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
    written = await shop.run_once(1)

    async with AsyncExitStack() as stack:
        killed = await stack.enter_async_context(shop.process())
        await killed.streaming()
        with standby.stalled():
            written.append(await local_event(source))
            await eventually(lambda: source.value(waits, 1))
            await killed.kill()
            relay = await stack.enter_async_context(shop.process())
            await eventually(lambda: source.value(waits, 2))
        await shop.has(*written)
        written.append(await source.insert_event())
        await shop.has(*written)
        assert await relay.stop() == 0


@pytest.mark.slow
async def test_position_in_postgres_names_the_standby_and_resumes(cluster_of):
    """The relay's own commit waits too, which ends its session."""
    shop, standby = await cluster_of()
    source = shop.source
    async with Receiver().listening() as receiver:
        settings = {"CDC_SINK": "http", "CDC_HTTP_SINK__URL": f"{receiver.url}/events"}
        shop = Relay(source=source, overrides=settings | {"CDC_BACKOFF__MAX_S": "1"})
        await shop.succeeds("init", "--yes")

        def ids():
            return [one.headers["webhook-id"] for one in receiver.requests]

        async with shop.process() as relay:
            await relay.streaming()
            with standby.stalled():
                first = await local_event(source)
                async with waiting_commit(source) as held:
                    assert NAME in (await relay.logged(60, event="retrying"))["reason"]
                    await names_standby(shop)
                    assert set(ids()) == {first}

            await eventually(lambda: held in ids(), 60)
            assert await relay.stop() == 0


@pytest.mark.slow
@pytest.mark.timeout(300)
async def test_switch_to_polling_names_the_standby_of_a_held_commit(cluster_of):
    shop, standby = await cluster_of()
    shop.overrides.clear()
    written = await shop.run_once(1)

    with standby.stalled():
        async with waiting_commit(shop.source) as held:
            words = "switch", "polling", "--yes"
            code, out, err = await program("cdc.cli", words, shop.settings(), 100)
    assert code
    assert NAME in err, out + err
    assert "pooler" not in err

    await shop.succeeds("switch", "polling", "--yes")
    assert shop.ids() == [*written, held]
