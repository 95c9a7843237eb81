"""The Go baseline does the work that it is measured on, and delivers at least once.

These tests are slow, which also keeps Go out of ``make test``.
"""

import asyncio
from contextlib import contextmanager
from dataclasses import replace

import pytest

from bench.events import Events
from bench.go_baseline import CheckingGoBaseline, GoBaseline
from bench.laps import fresh_lane
from bench.process import Child
from bench.source import Source
from tests.servers.postgres import connect
from tests.waiting import eventually

pytestmark = [
    pytest.mark.slow,
    pytest.mark.postgres,
    pytest.mark.kafka,
    pytest.mark.timeout(600),
]

ROWS = """
SELECT json_agg(json_build_object(
    'topic', %s || '.' || aggregatetype, 'key', aggregateid, 'value', payload::text,
    'headers', jsonb_build_object('id', id, 'type', type) || coalesce(headers, '{}')
) ORDER BY seq) FROM outbox
"""
IS_CONFIRMED = """
SELECT confirmed_flush_lsn > %s::pg_lsn FROM pg_replication_slots WHERE slot_name = %s
"""


@pytest.fixture(scope="module", params=[GoBaseline, CheckingGoBaseline])
def baseline(request):
    return request.param()


@pytest.fixture
async def postgres(kafka):
    async with Source("18", kafka.bootstrap_servers) as source:
        yield source


@pytest.fixture
async def lane(postgres, kafka, topic):
    with fresh_lane(postgres, kafka.bootstrap_servers, "pgoutput") as fresh:
        async with postgres.slot(fresh.slot, fresh.plugin):
            yield replace(fresh, prefix=topic)


@contextmanager
def running(baseline, lane):
    relay = Child(baseline.command(lane), lane.folder)
    try:
        yield relay
    finally:
        relay.stop()


def as_row(record):
    return {
        "topic": record.topic,
        "key": record.key.decode(),
        "value": record.value.decode(),
        "headers": {name: value.decode() for name, value in record.headers},
    }


async def test_each_row_becomes_one_record_in_the_order_of_its_key(
    baseline, postgres, lane, topics
):
    events = Events(count=2_000, kinds=2, keys=51)
    names = [
        await topics.create(one, partitions=3) for one in events.topics(lane.prefix)
    ]
    await postgres.append(events)
    await postgres.append(replace(events, has_headers=False))

    with running(baseline, lane):
        found = [one for name in names for one in await topics.read(name, events.count)]

    def by_key(rows):
        return sorted(rows, key=lambda row: (row["topic"], row["key"]))

    assert by_key(map(as_row, found)) == by_key(
        await postgres.execute(ROWS, lane.prefix)
    )


async def test_restart_continues_after_the_confirmed_events(
    baseline, postgres, lane, topics
):
    name = await topics.create(f"{lane.prefix}.order0")
    events = Events(count=100, in_transaction=100)
    with running(baseline, lane):
        await postgres.execute("BEGIN")
        await postgres.execute(events.insert("1", "100"))
        before_commit = await postgres.execute("SELECT pg_current_wal_insert_lsn()")
        await postgres.execute("COMMIT")
        await eventually(
            lambda: postgres.execute(IS_CONFIRMED, before_commit, lane.slot),
            what="the transaction is confirmed",
        )
    await postgres.append(events)

    async def is_free():
        return await postgres.reader_of(lane.slot) is None

    await eventually(is_free)
    with running(baseline, lane):
        found = await topics.read(name, 200)

    assert list(map(as_row, found)) == await postgres.execute(ROWS, lane.prefix)


async def test_event_that_kafka_refuses_is_delivered_after_a_restart(
    baseline, postgres, lane, topics
):
    name = await topics.create(
        f"{lane.prefix}.order0", configs={"max.message.bytes": "500"}
    )
    await postgres.append(Events.about(1, 1))

    with running(baseline, lane) as relay:
        assert await asyncio.to_thread(relay.wait, 60) == 1
    await topics.configure(name, max_message_bytes=10_000)
    with running(baseline, lane):
        found = await topics.read(name, 1)

    assert list(map(as_row, found)) == await postgres.execute(ROWS, lane.prefix)


async def test_check_holds_a_commit_that_waits_for_a_standby(postgres, lane, topics):
    name = await topics.create(f"{lane.prefix}.order0")
    has_sent = "SELECT sent_lsn > %s::pg_lsn FROM pg_stat_replication"
    waits = "SELECT true FROM pg_stat_activity WHERE wait_event = 'SyncRep'"

    async def await_standby(names):
        await postgres.execute(
            f"ALTER SYSTEM SET synchronous_standby_names = '{names}'"
        )
        await postgres.execute("SELECT pg_reload_conf()")

    await await_standby("absent")
    await eventually(lambda: postgres.execute("SHOW synchronous_standby_names"))
    async with await connect(postgres.dsn) as writer:
        await writer.execute("SET synchronous_commit = on")
        await writer.execute("BEGIN")
        await writer.execute(Events(count=1).insert("1", "1"))
        before_commit = await postgres.execute("SELECT pg_current_wal_insert_lsn()")
        committing = asyncio.create_task(writer.execute("COMMIT"))
        await eventually(lambda: postgres.execute(waits))
        with running(CheckingGoBaseline(), lane):
            await eventually(lambda: postgres.execute(has_sent, before_commit))
            assert await topics.read_to_end(name) == []

            await await_standby("")
            await committing
            await topics.read(name, 1)
