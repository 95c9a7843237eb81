"""After a crash, a failover or a restore, polling continues or names the remedy."""

import asyncio
import json
from contextlib import closing
from dataclasses import replace

import pytest
from aiohttp import web
from pydantic import SecretStr

from cdc.sinks import StoredPosition
from cdc.sinks.stores.position_table import TablePositions
from tests.integration.sources.polling.relays import COPY, initialized, insert
from tests.relays.harness import Relay
from tests.servers.pgbouncer import pgbouncer
from tests.servers.postgres import connect
from tests.servers.postgres_copies import dump, promote, restore, standby_of
from tests.servers.receiver import Receiver
from tests.waiting import eventually
from walferry_base.errors import ServerUnavailable
from walferry_base.postgres import Target

pytestmark = pytest.mark.postgres

USE_NUMERIC_IDS = """
CREATE SEQUENCE ids;
ALTER TABLE outbox ALTER id DROP DEFAULT, ALTER id TYPE bigint USING 0,
    ALTER id SET DEFAULT nextval('ids')
"""
INSERT_AT = """
DO $$ BEGIN
    WHILE txid_current() < {xid} LOOP COMMIT; END LOOP;
    INSERT INTO outbox (id, aggregatetype, aggregateid, type)
    VALUES (1000, 'order', '1', '{type}');
END $$
"""
SKIP_TO_XID = "DO $$ BEGIN WHILE txid_current() < {} LOOP COMMIT; END LOOP; END $$"
ACKNOWLEDGED = """
SELECT greatest(0, max(((position ->> 'end_lsn')::pg_lsn - '0/0')::int8 - first))
  FROM walferry_position, walferry_poll WHERE events > 0
"""


async def test_crash_with_asynchronous_commits_keeps_what_was_published(
    private_postgres, source_of, tmp_path
):
    server = private_postgres(
        "15", settings={"synchronous_commit": "off", "wal_writer_delay": "10s"}
    )
    source = await source_of("15", server=server)
    relay = await initialized(source, tmp_path)
    async with relay.process():
        await relay.has(await source.insert_event())
        await source.insert_event()
        await source.disconnect()
        await asyncio.to_thread(server.restart, "immediate")
        await relay.has(await source.insert_event())

    kept = await source.value("SELECT array_agg(id::text ORDER BY seq) FROM outbox")
    assert list(dict.fromkeys(relay.ids())) == kept


@pytest.mark.parametrize("loss", ["none", "stored", "unstored"])
async def test_failover_stops_only_if_published_events_were_lost(
    private_postgres, source_of, tmp_path, loss
):
    primary = private_postgres("15")
    relay = await initialized(await source_of("15", server=primary), tmp_path)
    ids = await relay.run_once(2)
    with closing(standby_of(primary)) as standby:
        if not standby.is_running:
            standby.start()
        promote(standby)
        position = relay.sidecar.read_bytes()
        if loss != "none":
            ids += await relay.run_once(2)
        if loss == "unstored":
            relay.sidecar.write_bytes(position)
        moved = relay.on(standby)
        ids.append(await moved.source.insert_event())
        if loss != "none":
            reason, remedy = await moved.stops()
            assert "promoted" in reason
            await moved.follow(remedy)
        ids += await moved.run_once(1)
        await moved.source.disconnect()

    assert relay.ids() == ids
    assert relay.positions_increase()


@pytest.mark.slow
async def test_audit_does_not_compare_a_row_with_an_event_that_a_failover_lost(
    private_postgres, source_of, tmp_path
):
    """The promoted server assigns that event's id and transaction id again."""
    primary = private_postgres("15")
    relay = await initialized(await source_of("15", server=primary), tmp_path)
    await relay.source.execute(USE_NUMERIC_IDS)
    await relay.run_once(1)
    xid = await relay.source.value("SELECT txid_current() + 100")
    with closing(standby_of(primary)) as standby:
        if not standby.is_running:
            standby.start()
        promote(standby)
        moved = relay.on(standby)
        await relay.source.execute(INSERT_AT.format(xid=xid, type="lost"))
        await relay.run_once(1)
        await moved.source.execute(INSERT_AT.format(xid=xid, type="kept"))
        await moved.succeeds("adopt")
        await moved.source.execute("SELECT setval('ids', 100)")
        await moved.run_once(1)
        await moved.source.disconnect()

        polling = json.loads(await moved.succeeds("audit", "--json"))
        await moved.succeeds("switch", "slot")
        slot = json.loads(await moved.succeeds("audit", "--json", CDC_SOURCE="slot"))

    assert relay.headers("cdc.xid").count(str(xid)) == 2
    for report in (polling, slot):
        assert report["counts"]["verified"] == report["rows"] == 3


async def test_position_write_detects_a_server_restart_behind_a_pooler(
    private_postgres, source_of
):
    server = private_postgres("18")
    source = await source_of("18", server=server)
    async with (
        pgbouncer(source.dsn) as dsn,
        TablePositions(Target(dsn=SecretStr(dsn), may_be_pooled=True)) as store,
    ):
        await store.make()
        await store.write(StoredPosition("shop", 1, b"1"))
        await asyncio.to_thread(server.restart, "immediate")

        with pytest.raises(ServerUnavailable, match="restarted or replaced"):
            await store.write(StoredPosition("shop", 1, b"2"))
        assert (await store.read("shop")).document == b"1"


@pytest.mark.parametrize("sequence", ["continued", "restarted"])
async def test_restored_dump_publishes_exactly_the_unpublished_rows(
    private_postgres, source_of, tmp_path, sequence
):
    old, new = private_postgres("15"), private_postgres("15")
    source, target = (
        await source_of("15", server=old),
        await source_of("15", server=new),
    )
    relay = await initialized(source, tmp_path)
    # The new cluster will hand out the transaction ids of these rows again.
    ids = await relay.run_once(40)
    if sequence == "restarted":
        await source.execute("ALTER TABLE outbox ALTER seq RESTART")
    ids += await insert(await source.open(), 2)
    script = await asyncio.to_thread(dump, old, source.dsn)
    await asyncio.to_thread(restore, new, target.dsn, script)
    moved = replace(relay, source=target)
    writer = await target.open()
    async with writer.transaction(), writer.transaction():  # the second is a savepoint
        ids += await insert(writer, 1)
    if sequence == "continued":
        ids.append(await target.insert_event())

    reason, remedy = await moved.stops()
    await moved.follow(remedy)
    ids += await moved.run_once(80)

    assert "restored from a dump" in reason
    assert relay.ids() == ids
    positions = relay.headers("cdc.position")
    streamed = positions[:40] + positions[-80:]
    assert streamed == sorted(set(streamed))
    assert all(relay.headers("cdc.replay")[40:-80])


@pytest.mark.slow
async def test_replay_after_a_restore_keeps_the_order_of_overlapping_transactions(
    private_postgres, source_of, tmp_path
):
    """The new cluster has assigned the oldest row's txid since the restore."""
    old, new = private_postgres("15"), private_postgres("15")
    source, target = [await source_of("15", server=one) for one in (old, new)]
    relay, ids = await initialized(source, tmp_path), []
    for xid in (1000, 3000):
        await source.execute(SKIP_TO_XID.format(xid))
        ids += await relay.run_once(1)
    ids.append(await source.insert_event())
    script = await asyncio.to_thread(dump, old, source.dsn)
    await asyncio.to_thread(restore, new, target.dsn, script)
    await target.execute(SKIP_TO_XID.format(2000))
    moved = replace(relay, source=target)
    await moved.succeeds("adopt")
    await target.execute("UPDATE outbox SET type = 'migrated'")
    slow = await target.open()
    async with slow.transaction():
        await slow.execute("SELECT pg_current_xact_id()")
        ids.append(await target.insert_event())
        ids += await insert(slow, 1)

    await moved.succeeds("replay", "--since", "1970-01-01", "--yes")

    assert relay.ids()[2:] == ids


@pytest.mark.slow
@pytest.mark.parametrize("next_step", ["run", "switch"])
async def test_events_published_after_the_dump_are_not_sent_or_parked_again(
    private_postgres, source_of, tmp_path, next_step
):
    server, park = private_postgres("15"), {"CDC_ON_REFUSED": "park"}
    source, target = [await source_of("15", server=server) for _ in range(2)]
    relay = await initialized(source, tmp_path)
    ids = await relay.run_once(1)
    bad = await source.insert_event("not a topic", "bad")
    ids += await insert(await source.open(), 2)
    script = await asyncio.to_thread(dump, server, source.dsn)
    ids += await relay.run_once(1, **park)
    await asyncio.to_thread(restore, server, target.dsn, script)
    moved = replace(relay, source=target)
    ids.append(await target.insert_event())

    await moved.succeeds("adopt")
    if next_step == "switch":
        await moved.succeeds("switch", "slot", "--yes", **park)
        moved.overrides = {}
    ids += await moved.run_once(1, **park)

    assert relay.ids() == ids
    parked = json.loads(await moved.succeeds("parked", "--json"))
    assert [one["id"] for one in parked] == [bad]


@pytest.mark.slow
async def test_restarts_do_not_repeat_restored_rows_with_numeric_ids(
    private_postgres, source_of, tmp_path
):
    server = private_postgres("15")
    source, target = [await source_of("15", server=server) for _ in range(2)]
    relay = await initialized(source, tmp_path)
    await source.execute(USE_NUMERIC_IDS)
    await relay.run_once(0)
    ids = await insert(await source.open(), 2000)  # more than one chunk
    await source.insert_event("not a topic", "bad")
    script = await asyncio.to_thread(dump, server, source.dsn)
    await asyncio.to_thread(restore, server, target.dsn, script)
    moved = replace(relay, source=target)
    await moved.succeeds("adopt")

    for _ in range(2):
        await moved.stops(code=5)
    printed = await moved.succeeds("replay", "--unproven", "--yes", "--park")

    assert relay.ids() == ids
    (run_id,) = set(relay.headers("cdc.replay"))
    assert run_id in printed


@pytest.mark.slow
@pytest.mark.kafka
async def test_restored_event_is_not_parked_again_without_read_access(
    private_postgres, source_of, kafka_security, topics, topic
):
    server = private_postgres("15")
    source, target = [await source_of("15", server=server) for _ in range(2)]
    await topics.create(topic, partitions=1)
    await topics.allow(topic, f"User:{kafka_security.user}", "Write", "Describe")
    settings = {
        "CDC_NAME": topic,
        "CDC_SOURCE": "polling",
        "CDC_ON_REFUSED": "park",
        "CDC_OUTBOX__TOPIC": "{aggregatetype}",
        "CDC_KAFKA__DELIVERY": "at_least_once",
        "CDC_KAFKA__PARKED_TOPIC": f"{topic}.parked",
        "CDC_KAFKA__BOOTSTRAP_SERVERS": kafka_security.sasl,
        "CDC_KAFKA__SECURITY_PROTOCOL": "SASL_PLAINTEXT",
        "CDC_KAFKA__SASL__USERNAME": kafka_security.user,
        "CDC_KAFKA__SASL__PASSWORD": kafka_security.password,
    }

    async def park_one(relay):
        async with relay.process() as process:
            await process.streaming()
            last = await relay.source.insert_event("not a topic", "last")
            await process.logged(event="event_parked", event_id=last)
            assert await process.stop() == 0
        return last

    relay = Relay(source=source, overrides=settings)
    await relay.succeeds("init", "--yes")
    ids = [await source.insert_event("not a topic", "bad")]
    await source.insert_event(topic)
    script = await asyncio.to_thread(dump, server, source.dsn)
    ids.append(await park_one(relay))
    await asyncio.to_thread(restore, server, target.dsn, script)
    moved = replace(relay, source=target)

    await moved.succeeds("adopt")
    ids.append(await park_one(moved))

    parked = json.loads(await moved.succeeds("parked", "--json"))
    assert [one["id"] for one in parked] == ids


@pytest.mark.slow
@pytest.mark.rabbitmq
async def test_restored_event_is_not_parked_again_if_the_sink_cannot_be_read(
    private_postgres, source_of, rabbitmq, queues, topic
):
    server = private_postgres("15")
    source, target = [await source_of("15", server=server) for _ in range(2)]
    await queues.create(topic, arguments={})
    settings = {
        "CDC_NAME": "shop",
        "CDC_SOURCE": "polling",
        "CDC_ON_REFUSED": "park",
        "CDC_SINK": "rabbitmq",
        "CDC_RABBITMQ__URL": rabbitmq.url,
        "CDC_RABBITMQ__EXCHANGE": topic,
        "CDC_OUTBOX__COLUMNS__HEADERS": "headers",
    }

    async def publish_one(relay):
        async with relay.process() as process:
            await process.streaming()
            await relay.source.insert_event(key="good")
            await process.shows("walferry_events_published_total", 1)
            assert await process.stop() == 0

    relay = Relay(source=source, overrides=settings)
    await relay.succeeds("init")
    await publish_one(relay)
    await source.execute(
        "CREATE TABLE polls AS TABLE walferry_poll;"
        "CREATE TABLE positions AS TABLE walferry_position"
    )
    bad = await source.insert_event(key="bad", headers=["not an object"])
    await publish_one(relay)
    # As if the dump had been taken between parking the event and storing the position.
    await source.execute(
        "TRUNCATE walferry_poll, walferry_position;"
        "INSERT INTO walferry_poll TABLE polls;"
        "INSERT INTO walferry_position TABLE positions"
    )
    script = await asyncio.to_thread(dump, server, source.dsn)
    await asyncio.to_thread(restore, server, target.dsn, script)
    moved = replace(relay, source=target)

    await moved.succeeds("adopt")
    await publish_one(moved)

    parked = json.loads(await moved.succeeds("parked", "--json"))
    assert [one["id"] for one in parked] == [bad]


@pytest.mark.slow
async def test_old_parked_event_does_not_make_a_restore_resend_published_rows(
    private_postgres, source_of
):
    server = private_postgres("15")
    source, target = [await source_of("15", server=server) for _ in range(2)]
    async with Receiver().listening() as receiver:
        settings = {
            "CDC_NAME": "shop",
            "CDC_SOURCE": "polling",
            "CDC_SINK": "http",
            "CDC_HTTP_SINK__URL": receiver.url,
            "CDC_OUTBOX__COLUMNS__HEADERS": "headers",
        }
        relay = Relay(source=source, overrides=settings)
        await relay.succeeds("init")
        async with relay.process(CDC_ON_REFUSED="park") as process:
            await process.streaming()
            await source.insert_event(key="old", headers=["not an object"])
            published = await source.insert_event()
            await process.shows("walferry_events_published_total", 1)
            assert await process.stop() == 0
        await source.insert_event(key="new", headers=["not an object"])
        pending = await source.insert_event()
        script = await asyncio.to_thread(dump, server, source.dsn)
        await asyncio.to_thread(restore, server, target.dsn, script)
        moved = replace(relay, source=target)
        await moved.succeeds("adopt")

        _, remedy = await moved.stops(code=5)
        await moved.follow(remedy)
        async with moved.process():
            await eventually(lambda: pending in receiver.ids, what="the pending event")

    assert receiver.ids == [published, pending]


@pytest.mark.slow
async def test_restored_dump_does_not_resend_the_acknowledged_part_of_a_poll(
    private_postgres, source_of
):
    server = private_postgres("15")
    source, target = [await source_of("15", server=server) for _ in range(2)]
    async with Receiver().listening() as receiver:
        settings = {"CDC_NAME": "shop", "CDC_SOURCE": "polling", "CDC_SINK": "http"}
        settings["CDC_HTTP_SINK__URL"] = receiver.url
        relay = Relay(source=source, overrides=settings)
        await relay.succeeds("init")
        # One poll of several batches. Its last transaction has the lowest xid.
        other, ids = await source.open(), []
        async with await connect(source.dsn) as writer, writer.transaction():
            await writer.execute("SELECT pg_current_xact_id()")
            for _ in range(40):
                ids += await insert(other, padding=10_000)
            ids += await insert(writer)

        async def respond(seen):
            is_stuck = seen.headers["webhook-id"] == ids[-1]
            return web.Response(status=503) if is_stuck else None

        receiver.respond = respond
        async with relay.process():
            await eventually(lambda: source.value(ACKNOWLEDGED))
        del receiver.respond
        receiver.ids.clear()
        script = await asyncio.to_thread(dump, server, source.dsn)
        await asyncio.to_thread(restore, server, target.dsn, script)
        moved, done = replace(relay, source=target), await target.value(ACKNOWLEDGED)

        await moved.succeeds("adopt")
        async with moved.process():
            await eventually(lambda: ids[-1] in receiver.ids, what="the last event")

    assert done > 0
    assert receiver.ids == ids[done:]


@pytest.mark.slow
async def test_remedy_for_a_rejected_row_of_a_dump_resends_no_older_row(
    private_postgres, source_of, tmp_path
):
    server = private_postgres("15")
    source, target = [await source_of("15", server=server) for _ in range(2)]
    relay = await initialized(source, tmp_path)
    await source.execute(USE_NUMERIC_IDS)
    ids = await relay.run_once(1)
    bad = await source.insert_event("not a topic", "bad")
    script = await asyncio.to_thread(dump, server, source.dsn)
    await asyncio.to_thread(restore, server, target.dsn, script)
    moved = replace(relay, source=target)
    await moved.succeeds("adopt")

    _, remedy = await moved.stops(5)
    name, value = remedy.split()[-1].split("=")
    ids += await moved.run_once(1, **{name: value})
    ids += await moved.run_once(1)

    assert relay.ids() == ids
    parked = json.loads(await moved.succeeds("parked", "--json"))
    assert [one["id"] for one in parked] == [bad]


@pytest.mark.slow
async def test_row_deleted_from_an_unfinished_poll_stops_the_relay_with_a_remedy(relay):
    source = relay.source
    bad = await source.insert_event(headers=["not an object"])
    ids = await insert(await source.open(), 2)
    await relay.stops(5)
    await source.execute("DELETE FROM outbox WHERE id = %s", bad)

    reason, remedy = await relay.stops()
    assert "counted 3 events" in reason
    assert relay.ids() == []
    numbering = relay.position().polling.numbering
    await relay.follow(remedy)
    ids += await relay.run_once(1)

    assert relay.ids() == ids
    assert relay.position().polling.numbering != numbering
    assert "nothing to adopt" in (await relay.cdc("adopt"))[2]


@pytest.mark.slow
async def test_row_added_to_an_unfinished_poll_stops_the_relay_with_a_remedy(relay):
    source = relay.source
    stuck = await source.insert_event(headers=["not an object"])
    await relay.stops(5)
    relay.overrides["CDC_OUTBOX__COLUMNS__HEADERS"] = ""
    added = await source.value(COPY)

    reason, remedy = await relay.stops()
    await relay.follow(remedy)
    later = await relay.run_once(1)

    assert "deleted" not in reason + remedy
    assert relay.ids() == [stuck, added, *later]


@pytest.mark.slow
async def test_emptied_poll_table_is_noticed_and_its_rows_can_be_replayed(relay):
    ids = [*await relay.run_once(1), await relay.source.insert_event()]
    await relay.source.execute("TRUNCATE walferry_poll")
    await relay.succeeds("init")

    _, remedy = await relay.stops()
    await relay.follow(remedy)
    ids.append(await relay.source.insert_event())
    ids += await relay.run_once(1)

    assert relay.ids() == ids


@pytest.mark.kafka
async def test_deleting_an_undeliverable_row_does_not_duplicate_later_events(
    source_of, kafka, topics, topic, tmp_path
):
    source = await source_of("18")
    await topics.create(topic, partitions=1)
    to_kafka = {
        "CDC_NAME": topic,
        "CDC_SINK": "kafka",
        "CDC_KAFKA__BOOTSTRAP_SERVERS": kafka.bootstrap_servers,
        "CDC_OUTBOX__TOPIC": "{aggregatetype}",
        "CDC_KAFKA__CREATE_TOPICS": "false",
    }
    relay = await initialized(source, tmp_path, **to_kafka)
    async with relay.process(**to_kafka) as process:
        await process.streaming()
        stuck = await source.insert_event(f"{topic}.mistyped")
        await process.shows("walferry_in_flight_events", 1)
        ids = [await source.insert_event(topic)]
        await topics.read(topic, 1)
    await source.execute("DELETE FROM outbox WHERE id = %s", stuck)

    _, remedy = await relay.stops(**to_kafka)
    await relay.follow(remedy, **to_kafka)
    ids.append(await source.insert_event(topic))
    async with relay.process(**to_kafka):
        records = await topics.read(topic, 2)

    assert [dict(record.headers)["id"].decode() for record in records] == ids


async def test_error_after_a_name_change_names_the_relay_that_has_the_backlog(relay):
    await relay.source.insert_event()

    _, remedy = await relay.stops(3, CDC_NAME="renamed")

    assert f"CDC_NAME={relay.name};" in remedy
    assert "omits the rows" in await relay.succeeds("init", CDC_NAME="renamed")


async def test_check_warns_of_an_application_that_deletes_its_rows(relay):
    assert "must not delete" not in await relay.succeeds("check")
    await relay.source.insert_event()
    await relay.source.execute("DELETE FROM outbox; SELECT pg_stat_force_next_flush()")

    assert "must not delete" in await relay.succeeds("check")
