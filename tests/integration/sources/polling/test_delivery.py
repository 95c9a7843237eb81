"""Polling publishes each committed row once, whole transactions in order."""

import json
import signal

import pytest
from psycopg.conninfo import make_conninfo

from tests.integration.sources.polling.relays import initialized, insert, polling_relay
from tests.relays.to_file import FileRelay
from tests.servers.pgbouncer import pgbouncer
from tests.servers.postgres import OUTBOX, connect
from tests.versions import with_oldest_and_newest
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

HELD_SNAPSHOTS = """
SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()
   AND application_name LIKE 'walferry%' AND backend_xmin IS NOT NULL
"""


@pytest.fixture(params=with_oldest_and_newest("18"))
def major(request):
    return request.param


async def becomes(source, query, expected, deadline_s=30):
    async def matches():
        return await source.value(query) == expected

    await eventually(matches, deadline_s, what=f"{query} gives {expected}")


async def test_open_transaction_delays_no_other_event_and_arrives_complete(relay):
    source = relay.source
    async with relay.process() as process, await connect(source.dsn) as slow:
        await process.streaming()
        async with slow.transaction():
            late = await insert(slow, 2)
            async with slow.transaction(force_rollback=True):
                await insert(slow)
            quick = await source.insert_event(headers={"tenant": "ü"})
            await relay.has(quick)
            late += await insert(slow)
        await relay.has(*late)
        await becomes(source, HELD_SNAPSHOTS, 0)
        assert (await process.status())["source"] == "polling"

    assert relay.ids() == [quick, *late]
    assert relay.headers("cdc.last") == ["1", None, None, "1"]
    assert relay.headers("tenant")[0] == "ü"
    assert relay.positions_increase()


async def test_transactions_of_one_poll_are_ordered_by_their_last_insert(relay):
    async with await connect(relay.source.dsn) as other, other.transaction():
        second = await insert(other)
        first = await relay.source.insert_event()
        second += await insert(other)

    last = await relay.run_once(1)

    assert relay.ids() == [first, *second, *last]


async def test_database_may_have_another_date_style(relay):
    source = relay.source
    await source.execute(f"ALTER DATABASE {source.database} SET DateStyle = 'SQL, DMY'")

    ids = await relay.run_once(1)
    await relay.succeeds("prune", "--keep", "1h", "--yes")

    assert relay.ids() == ids


@pytest.mark.parametrize("major", with_oldest_and_newest("15"))
async def test_both_sources_publish_the_same_records(source_of, major, tmp_path):
    source, table = await source_of(major), '"Sh%op"."out{box}"'
    await source.execute(f"""
        CREATE SCHEMA "Sh%op"; CREATE DOMAIN blob AS bytea;
        CREATE TABLE {table} (id bigserial, aggregatetype text, aggregateid char(4),
            type inet, payload blob, headers json, "it's" bool, t timestamptz)
            PARTITION BY RANGE (id);
        CREATE TABLE leaf PARTITION OF {table} DEFAULT;
        ALTER DATABASE {source.database} SET bytea_output = 'escape';
        ALTER DATABASE {source.database} SET TimeZone = 'Asia/Tokyo'
    """)
    shape = {
        "CDC_OUTBOX__TABLES": table,
        "CDC_RECORD__HEADERS": json.dumps({"at": "{t}"}),
    }
    polled = await initialized(source, tmp_path, **shape)
    streamed = FileRelay(source=source, path=tmp_path / "slot.jsonl", name="slot")
    assert (await streamed.cdc("init", **shape))[0] == 0
    await source.execute(f"""
        INSERT INTO {table}
        VALUES (1, 'a', 'é', '::1', '\\x00ff', '{{"k": 1}}', true, now());
        INSERT INTO leaf VALUES (2, 'b', 'k', '::2', NULL, NULL, NULL, now())
    """)

    records = []
    for relay in (polled, streamed):
        async with relay.process(**shape) as process:
            await process.streaming()
            await relay.has("1", "2")
        own = ("cdc.position", "cdc.committed")
        records.append(
            [
                (
                    e["topic"],
                    e["key"],
                    e["value"],
                    [h for h in e["headers"] if h[0] not in own],
                )
                for e in relay.events()
            ]
        )

    assert records[0] == records[1]


@pytest.mark.kafka
@pytest.mark.parametrize("major", with_oldest_and_newest("15"))
async def test_ordinary_role_delivers_exactly_once_through_pgbouncer(
    private_postgres, source_of, *, major, kafka, topics, topic, tmp_path
):
    server = private_postgres(major, settings={"wal_level": "replica"})
    source = await source_of(major, server=server)
    await source.execute("CREATE ROLE relay LOGIN")
    await topics.create(topic, partitions=1)
    relay = polling_relay(source=source, path=tmp_path, name=topic)
    async with pgbouncer(make_conninfo(source.dsn, user="relay")) as dsn:
        pooled = {
            "CDC_POSTGRES__DSN": dsn,
            "CDC_SINK": "kafka",
            "CDC_KAFKA__BOOTSTRAP_SERVERS": kafka.bootstrap_servers,
            "CDC_OUTBOX__TOPIC": topic,
        }
        await source.execute(await relay.succeeds("init", "--print", **pooled))
        ids = await insert(await source.open(), 3)
        async with relay.process(**pooled) as leader:
            await leader.streaming()
            await relay.succeeds("check", **pooled)
            async with relay.process(**pooled) as standby:
                await standby.standing_by()
                ids += await insert(await source.open(), 20_000)
                await topics.read(topic, 4)
                await leader.kill()
                ids += await insert(await source.open(), 3)
                await standby.streaming()
                await topics.read(topic, len(ids), 60)
                assert await standby.stop() == 0
        async with await connect(dsn) as client:
            for _ in range(12):
                shown = await (
                    await client.execute("SHOW enable_seqscan", prepare=False)
                ).fetchone()
                assert shown == {"enable_seqscan": "on"}

    records = await topics.read_to_end(topic)
    assert [dict(record.headers)["id"].decode() for record in records] == ids


@pytest.mark.kafka
async def test_stalled_sink_raises_the_alarm_and_holds_no_snapshot(
    source_of, major, kafka, topics, topic, tmp_path
):
    source = await source_of(major)
    stalled = {
        "CDC_NAME": topic,
        "CDC_SINK": "kafka",
        "CDC_KAFKA__BOOTSTRAP_SERVERS": kafka.bootstrap_servers,
        "CDC_OUTBOX__TOPIC": "{aggregatetype}",
        "CDC_WINDOW__BYTES": "1MB",
        "CDC_POLLING__BACKLOG_AGE": "1s",
        "CDC_ALARMS__INTERVAL_S": "0.3",
        "CDC_KAFKA__CREATE_TOPICS": "false",
    }
    relay = await initialized(source, tmp_path, **stalled)
    ids = await insert(await source.open(), 1500, padding=20_000, kind=topic)
    async with relay.process(**stalled) as process:
        await process.logged(alarm="backlog")
        await eventually(lambda: process.metric("walferry_window_full_seconds"), 30)
        await becomes(source, HELD_SNAPSHOTS, 0)
        await process.shows("walferry_backlog_events", len(ids))
        await topics.create(topic, partitions=1)
        records = await topics.read(topic, len(ids), 60)
        await process.shows("walferry_backlog_events", 0)

    assert [dict(record.headers)["id"].decode() for record in records] == ids


async def test_frozen_leader_is_replaced_and_publishes_nothing_more(
    source_of, major, tmp_path
):
    to_stdout = {"CDC_JSONL__PATH": "-", "CDC_POLLING__LEASE_S": "3"}
    relay = await initialized(await source_of(major), tmp_path, **to_stdout)
    async with relay.process(**to_stdout) as leader:
        await leader.streaming()
        async with relay.process(
            **to_stdout | {"CDC_POLLING__LEASE_S": "30"}
        ) as standby:
            await standby.standing_by()
            leader.signal(signal.SIGSTOP)
            await standby.streaming()
            await relay.source.insert_event()
            await standby.shows("walferry_events_published_total", 1)
            leader.signal(signal.SIGCONT)
            await leader.standing_by()
            assert await standby.stop() == 0
        await leader.streaming()
        await relay.source.insert_event()
        await leader.shows("walferry_events_published_total", 1)


async def test_retention_deletes_published_rows_only(source_of, major, tmp_path):
    source = await source_of(major)
    await source.execute(OUTBOX)
    before = await source.insert_event()
    relay = await initialized(source, tmp_path)
    keep = {"CDC_RETENTION__KEEP_S": "1", "CDC_RETENTION__INTERVAL_S": "1"}
    async with relay.process(**keep), await connect(source.dsn) as other:
        async with other.transaction():
            await other.execute("SELECT pg_current_xact_id()")
            await relay.has(await source.insert_event())
        await becomes(source, "SELECT array_agg(id::text) FROM outbox", [before])
        await becomes(source, "SELECT count(*) FROM walferry_poll", 1)


async def test_first_snapshot_publishes_existing_rows_once(source_of, major, tmp_path):
    source = await source_of(major)
    await source.execute(OUTBOX)
    ids = [await source.insert_event()]
    relay = await initialized(source, tmp_path, CDC_SNAPSHOT="outbox")
    ids.append(await source.insert_event())

    for _ in range(2):
        ids += await relay.run_once(1, CDC_SNAPSHOT="outbox")

    assert relay.ids() == ids


async def test_migrations_and_a_new_table_lose_nothing(relay):
    source, both = relay.source, {"CDC_OUTBOX__TABLES": "public.outbox,public.tenant"}
    await source.execute("ALTER TABLE outbox DROP headers")
    async with relay.process() as process:
        await process.streaming()
        await source.execute(
            "ALTER TABLE outbox ADD headers jsonb; SELECT pg_sleep(0.8)"
        )
        await relay.succeeds("init", **both)
        tenant = await source.value(
            "INSERT INTO tenant (aggregatetype, aggregateid, type)"
            " VALUES ('a', '1', 't') RETURNING id::text"
        )
        first = await source.insert_event(headers={"added": "yes"})
        await relay.has(first)
        assert await process.stop() == 0

    later = await relay.run_once(1, **both) + await relay.run_once(1, **both)

    assert relay.ids() == [first, tenant, *later]
    assert relay.headers("added")[0] == "yes"


async def test_rejected_row_stops_the_relay_until_it_is_parked(relay):
    before = await relay.source.insert_event()
    bad = await relay.source.insert_event(key="bad", headers=["not an object"])

    _, remedy = await relay.stops(5)
    assert (await relay.cdc("check"))[0] != 0
    await relay.follow(remedy)
    after = await relay.run_once(1)

    assert relay.ids() == [before, *after]
    assert bad in await relay.succeeds("parked", "--json")


async def test_user_defined_cast_to_text_does_not_change_the_payload(relay):
    await relay.run_once(1)
    await relay.source.execute(
        "CREATE FUNCTION masked(jsonb) RETURNS text RETURN 'masked';"
        " CREATE CAST (jsonb AS text) WITH FUNCTION masked"
    )
    await relay.run_once(1)

    before, after = relay.events()
    assert after["value"] == before["value"]
