"""Subscribers, SQL jobs and standbys are judged by what they do."""

import asyncio
import re
import time
from contextlib import closing

import psycopg
import pytest

from slots import catalog
from slots.state import Limits
from slots.watch import Watch
from tests.servers.postgres_copies import standby_of
from tests.waiting import eventually

pytestmark = pytest.mark.postgres


@pytest.mark.parametrize("major", ["15", "18"])
async def test_any_role_notices_a_subscriber_in_a_crash_loop(stage_of, major):
    stage = await stage_of(major, wal_retrieve_retry_interval="300ms")
    await stage.admin.execute("CREATE ROLE plain LOGIN")
    await stage.admin.execute("CREATE DATABASE other")
    await catalog.create_slot(stage.admin, "orders")
    await stage.admin.execute("INSERT INTO public.t VALUES (1)")
    subscriber = await stage.session("other")
    await subscriber.execute(
        "CREATE TABLE public.t (i int CONSTRAINT big CHECK (i > 1))"
    )
    await subscriber.execute(
        f"CREATE SUBSCRIPTION orders CONNECTION '{stage.server.dsn()}' PUBLICATION p"
        " WITH (create_slot = false, copy_data = false)"
    )
    watch = Watch(stage.as_role("plain"), limits=Limits.of({"no_progress": "2s"}))

    async def shows(*kinds):
        return tuple(alarm.kind for alarm in (await watch.poll()).alarms) == kinds

    try:
        await eventually(lambda: shows("no_progress"))
        await subscriber.execute("ALTER TABLE public.t DROP CONSTRAINT big")
        await eventually(shows)
    finally:
        await watch.close()
        await subscriber.execute("DROP SUBSCRIPTION orders")


async def test_job_that_reads_by_sql_raises_an_alarm_only_once_it_stops(stage):
    await catalog.create_slot(stage.admin, "job", plugin="test_decoding")
    async with stage.watch(inactive="2s") as watched:
        until = time.monotonic() + 3

        async def outlasts_the_threshold():
            await stage.admin.execute("INSERT INTO public.t VALUES (1)")
            await stage.admin.execute(
                "SELECT pg_logical_slot_get_changes('job', NULL, NULL)"
            )
            return not await watched.up() and time.monotonic() > until

        await eventually(outlasts_the_threshold)
        await stage.admin.execute("INSERT INTO public.t VALUES (1)")
        assert [*await eventually(watched.up)] == ["inactive"]


async def test_query_on_a_standby_is_found_from_the_xmin_alarm(stage_of, slots):
    stage = await stage_of(
        "18", hot_standby_feedback="on", wal_receiver_status_interval="1s"
    )
    await catalog.create_slot(stage.admin, "replica", plugin=None)
    standby = await asyncio.to_thread(
        standby_of, stage.server, primary_slot_name="replica"
    )

    async def remedies():
        await stage.admin.execute("INSERT INTO public.t VALUES (1)")
        found = await slots.json(stage.target, "why", "--limit", "xmin_age=3")
        return [cause["remedy"] for cause in found["causes"] if cause["who"] == "xmin"]

    with closing(standby):
        await asyncio.to_thread(standby.start)
        with (
            psycopg.connect(standby.dsn()) as report,
            psycopg.connect(standby.dsn()) as operator,
        ):
            report.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
            (remedy,) = await eventually(remedies)

            sessions = operator.execute(re.search("SELECT .*;", remedy)[0])
            assert report.info.backend_pid in [pid for pid, *_ in sessions]
