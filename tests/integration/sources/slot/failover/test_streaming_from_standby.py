"""A relay that streams from a standby, while that standby's primary changes."""

import asyncio
import json
import re
import time
from contextlib import AsyncExitStack, ExitStack
from datetime import datetime
from functools import partial
from itertools import count

import pytest
from psycopg.conninfo import make_conninfo
from pydantic import SecretStr

from cdc.sources.slot.streaming.replay_watch import ReplayWatch
from tests.integration.audit.stage import UNHEALTHY
from tests.ordinary.on_call import OnCall
from tests.relays.to_file import FileRelay
from tests.servers.postgres import connect
from tests.servers.postgres_copies import promote, standby_of
from tests.waiting import eventually
from walferry_base import postgres
from walferry_base.lsn import Lsn

pytestmark = pytest.mark.postgres
slow = pytest.mark.slow

END_WALSENDERS = "SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots"


async def ask(server, query):
    async with await connect(server.dsn()) as connection:
        cursor = await connection.execute(query)
        row = await cursor.fetchone() if cursor.description else None
        return row and next(iter(row.values()))


async def replayed(standby, primary):
    end = await ask(primary, "SELECT pg_current_wal_flush_lsn()")
    has_replayed = f"SELECT pg_last_wal_replay_lsn() >= '{end}'"
    await eventually(lambda: ask(standby, has_replayed))


class Cluster:
    """A primary, and a relay with an ordinary role on its standby."""

    def __init__(self, stack, source):
        self.stack, self.source, self.primary = stack, source, source.server

    async def new_standby(self, **settings):
        standby = await asyncio.to_thread(standby_of, self.primary, **settings)
        return await asyncio.to_thread(self.stack.enter_context, standby)

    def dsn_of(self, server):
        return make_conninfo(server.dsn(self.source.database), user="relay")

    async def start(self, path):
        await self.source.create_outbox()
        await self.source.execute(
            "CREATE ROLE relay LOGIN REPLICATION; GRANT SELECT ON outbox TO relay"
        )
        await self.source.drop_slot()
        self.standby = await self.new_standby(hot_standby_feedback="on")
        role = {"CDC_POSTGRES__DSN": self.dsn_of(self.standby)}
        self.shop = FileRelay(source=self.source, path=path, overrides=role)
        init = asyncio.create_task(self.shop.succeeds("init"))

        async def has_slot():
            await ask(self.primary, "SELECT pg_log_standby_snapshot()")
            return init.done()

        await eventually(has_slot, 60)
        await init

    async def switch_to(self, successor):
        """Stop the primary, promote the successor, and let the standby follow it."""
        await self.source.disconnect()
        await asyncio.to_thread(self.primary.stop)
        await self.follow(successor)

    async def follow(self, successor):
        await asyncio.to_thread(promote, successor)
        self.primary, self.source.dsn = successor, successor.dsn(self.source.database)
        self.standby.set(primary_conninfo=successor.dsn())
        self.standby.reload()


@pytest.fixture
async def cluster(private_postgres, source_of, tmp_path):
    with ExitStack() as stack:
        server = private_postgres("18")
        cluster = Cluster(stack, await source_of("18", "pgoutput", server=server))
        await cluster.start(tmp_path / "events")
        yield cluster
        cluster.source.dsn = server.dsn(cluster.source.database)
        await cluster.source.disconnect()
        await asyncio.to_thread(server.start)


@pytest.mark.parametrize("has_event", [True, pytest.param(False, marks=slow)])
async def test_standby_may_restart_after_it_has_followed_a_switchover(
    cluster, has_event
):
    shop, source = cluster.shop, cluster.source
    successor = await cluster.new_standby()
    async with shop.process() as relay:
        await relay.streaming()
        await shop.has(*(ids := [await source.insert_event()]))
        await cluster.switch_to(successor)
        if has_event:
            ids.append(await source.insert_event())
            await shop.has(*ids)
        else:
            await source.execute("CREATE TABLE other ()")
            end = Lsn.parse(await source.value("SELECT pg_current_wal_lsn()::text"))
            await eventually(lambda: shop.position().end_lsn >= end, 60)
        await asyncio.to_thread(cluster.standby.restart)

        ids.append(await source.insert_event())
        await shop.has(*ids)
        assert await relay.stop() == 0

    assert list(dict.fromkeys(shop.ids())) == ids


@slow
@pytest.mark.parametrize("is_lossy", [False, True])
async def test_move_to_the_new_primary_stops_only_after_a_loss(cluster, is_lossy):
    shop, source = cluster.shop, cluster.source
    shop.overrides["CDC_ON_SLOT_LOSS"] = "resnapshot"
    successor = await cluster.new_standby()
    async with shop.process() as relay:
        await relay.streaming()
        if is_lossy:
            await asyncio.to_thread(successor.stop)
        await shop.has(*(ids := [await source.insert_event()]))
        if is_lossy:
            successor.set(primary_conninfo="")
            await asyncio.to_thread(successor.start)
        await cluster.switch_to(successor)
        if not is_lossy:
            ids.append(await source.insert_event())
            await shop.has(*ids)
        assert await relay.stop() == 0
    shop.overrides["CDC_POSTGRES__DSN"] = cluster.dsn_of(successor)
    ids.append(await source.insert_event())

    if is_lossy:
        reason, _ = await shop.stops()
        assert "lacks events" in reason
    else:
        ids += await shop.run_once(1)
        assert shop.ids() == ids


async def test_still_replay_is_a_problem_only_with_a_cause(cluster):
    standby, watch, minutes = cluster.standby, ReplayWatch(), count(step=60)
    target = postgres.Target(dsn=SecretStr(cluster.dsn_of(standby)))

    async def change(**settings):
        standby.set(**settings)
        standby.reload()

    async with await postgres.connect(target) as connection:

        async def problem():
            for _ in range(5):
                await watch.look(connection, next(minutes))
            return watch.problem

        async def is_healthy():
            return await problem() is None

        await eventually(is_healthy, what="an idle primary is no problem")
        await ask(standby, "SELECT pg_wal_replay_pause()")
        await cluster.source.insert_event()
        paused = await eventually(problem)
        await ask(standby, paused.remedy[paused.remedy.index("SELECT") :])
        await eventually(is_healthy)

        await replayed(standby, cluster.primary)
        await change(primary_conninfo=make_conninfo(cluster.primary.dsn(), user="gone"))
        assert "primary_conninfo" in (await eventually(problem)).remedy
        await change(primary_conninfo="", restore_command="false")
        watch = ReplayWatch()
        await eventually(is_healthy, what="only an archive may feed it")


async def test_archive_does_not_hide_that_a_standby_has_lost_its_primary(cluster):
    standby, watch, minutes = cluster.standby, ReplayWatch(), count(step=60)
    standby.set(restore_command="false")
    standby.reload()
    target = postgres.Target(dsn=SecretStr(cluster.dsn_of(standby)))

    async with await postgres.connect(target) as connection:

        async def problem():
            for _ in range(5):
                await watch.look(connection, next(minutes))
            return watch.problem

        assert await problem() is None
        await cluster.source.disconnect()
        await asyncio.to_thread(cluster.primary.stop)

        assert "primary_conninfo" in (await eventually(problem)).remedy
        assert watch.stalled_s() > 120


async def test_restart_and_switchover_of_an_idle_primary_are_no_stall(cluster):
    """The watch's clock runs for 100 s of each outage, and for ten minutes after it."""
    standby, watch, clock = cluster.standby, ReplayWatch(), count(step=10)
    successor = await cluster.new_standby()
    target = postgres.Target(dsn=SecretStr(cluster.dsn_of(standby)))
    is_fed = "SELECT count(*) FROM pg_stat_wal_receiver WHERE status = 'streaming'"

    async with await postgres.connect(target) as connection:

        async def is_calm_for(seconds):
            for _ in range(seconds // 10):
                await watch.look(connection, next(clock))
                assert watch.stalled_s() == 0

        async def outage_until(repair):
            await cluster.source.disconnect()
            await asyncio.to_thread(cluster.primary.stop)
            await is_calm_for(100)
            await repair()
            await replayed(standby, cluster.primary)
            await eventually(lambda: ask(standby, is_fed), 60)
            await is_calm_for(600)

        await is_calm_for(600)
        await outage_until(partial(asyncio.to_thread, cluster.primary.start))
        await replayed(successor, cluster.primary)
        await outage_until(partial(cluster.follow, successor))


async def test_check_demands_both_walsenders_that_the_relay_needs(cluster):
    shop, standby = cluster.shop, cluster.standby
    limit = int(await ask(standby, "SHOW max_wal_senders"))
    target = postgres.Target(dsn=SecretStr(standby.dsn()))

    async def verdict():
        _, printed, _ = await shop.cdc("check", "--json")
        checks = json.loads(printed)
        (found,) = (one for one in checks if one["name"] == "postgres.max_wal_senders")
        return found["status"]

    async with AsyncExitStack() as others:
        for _ in range(limit - 2):
            await others.enter_async_context(
                await postgres.connect(target, replication=True)
            )
        async with await postgres.connect(target, replication=True):
            assert await verdict() == "failure"

        async def passes():
            return await verdict() == "ok"

        await eventually(passes)
        assert await shop.run_once(1) == shop.ids()


@slow
@pytest.mark.timeout(900)
async def test_cut_off_standby_pages_and_a_switchover_does_not(cluster):
    shop, standby = cluster.shop, cluster.standby
    successor = await cluster.new_standby()

    async def status_is(code):
        return (await shop.cdc("status"))[0] == code

    async def paging_age_s():
        _, page = await relay.get("/metrics")
        return float(
            re.search(r"(?m)^walferry_oldest_unacked_seconds\S* (.*)", page)[1]
        )

    def beats_after(moment):
        return any(at > moment for at in on_call.heartbeats)

    with OnCall(speedup=6).serving() as on_call:
        async with shop.process(**on_call.settings) as relay:
            await relay.streaming()
            await cluster.switch_to(successor)
            await eventually(partial(beats_after, time.time() + 130), 200)
            assert not on_call.raised("critical", since=0)
            assert await paging_age_s() == 0
            assert await status_is(0)

            standby.set(primary_conninfo=make_conninfo(successor.dsn(), user="gone"))
            standby.reload()
            await eventually(lambda: on_call.open("critical"), 240)
            (page,) = on_call.raised("critical", since=0)
            assert "may have been waiting" in page["text"]
            assert "primary_conninfo" in page["remedy"]
            assert await paging_age_s() > 120
            assert "primary_conninfo" in await shop.output("status", code=UNHEALTHY)

            await ask(standby, END_WALSENDERS)
            await relay.shows("walferry_sessions_started_total", 2)
            await eventually(paging_age_s)
            assert not beats_after(datetime.fromisoformat(page["at"]).timestamp())

            standby.set(primary_conninfo=successor.dsn())
            standby.reload()
            await shop.has(await cluster.source.insert_event())
            await eventually(partial(beats_after, time.time()), 60)
            await eventually(lambda: not on_call.open("critical"), 60)
            await eventually(lambda: status_is(0), 60)
