"""With the default settings, an oversized event delays only its own key.

The sinks' contract suite checks the stream for each sink.
"""

import json
import re

import psycopg
import pytest
from aiohttp import web

from tests.conftest import KAFKA_VERSION
from tests.guides import blocks
from tests.relays.harness import Relay
from tests.servers.kafka import Topics, run_as_printed
from tests.servers.kafka_security import PASSWORD, USER, SharedKafka
from tests.servers.receiver import Receiver
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

REJECTED, UNHEALTHY = 5, 8
HUGE = "x" * 3_000_000
FILLERS = 3000  # more than a recovery reads at once
FILL = f"""
INSERT INTO outbox (aggregatetype, aggregateid, type, payload)
SELECT 'order', 'other', 'Filled', to_jsonb(repeat('x', 1000))
  FROM generate_series(1, {FILLERS})
"""


@pytest.fixture
async def database(source_of):
    return await source_of("18")


async def to_kafka(database, kafka, topics, topic, **overrides):
    await topics.create(topic)
    settings = {
        "CDC_KAFKA__BOOTSTRAP_SERVERS": kafka.bootstrap_servers,
        "CDC_KAFKA__PARKED_TOPIC": f"{topic}.parked",
        "CDC_OUTBOX__TOPIC": topic,
        "CDC_ALARMS__INTERVAL_S": "1",
    }
    return Relay(source=database, overrides=settings | overrides)


async def ids(topics, topic, key):
    records = await topics.read_to_end(topic)
    return [dict(one.headers)["id"].decode() for one in records if one.key == key]


async def parked(relay):
    return [one["id"] for one in json.loads(await relay.succeeds("parked", "--json"))]


async def has_alarm(process, level):
    _, text = await process.get("/metrics")
    return re.search(rf'(?m)alarm="parked".*level="{level}".* 1\.0$', text)


@pytest.mark.kafka
@pytest.mark.parametrize(
    ("source_kind", "way"),
    [
        ("slot", "gzip"),
        pytest.param("polling", "topic", marks=pytest.mark.slow),
    ],
)
async def test_it_pages_until_the_remedy_is_followed(
    database, local_kafka, topics, topic, source_kind, way
):
    relay = await to_kafka(database, local_kafka, topics, topic, CDC_SOURCE=source_kind)
    await relay.succeeds("init", "--yes")
    own = [
        await database.insert_event(key="k", payload=one)
        for one in ("", HUGE, "", HUGE)
    ]
    await database.insert_event(key="other")
    assert f"{topic}.parked" not in await topics.names()
    await relay.succeeds("check")  # it must not keep a relay from starting

    for _ in range(2):  # the alarm outlasts a restart
        async with relay.process() as process:
            await topics.read(topic, 2, 60)
            await eventually(lambda: has_alarm(process, "critical"), 30)
            assert await process.stop() == 0
    assert await ids(topics, topic, b"k") == own[:1]
    assert await parked(relay) == own[1:]

    status = json.loads(await relay.output("status", "--json", code=UNHEALTHY))
    (remedy,) = (one["remedy"] for one in status["problems"] if own[1] in one["reason"])
    settings = dict(re.findall(r"(CDC_\w+)=(\w+)", remedy))
    if way == "topic":
        del settings["CDC_KAFKA__COMPRESSION"]
        run_as_printed(local_kafka, re.search(r"kafka-configs.*?=\d+", remedy)[0])
    async with relay.process(**settings) as process:
        await process.streaming()
        await relay.succeeds(*re.search(r"run `cdc (.*?)`", remedy)[1].split())
        await process.shows("walferry_healthy", 1)
    assert await ids(topics, topic, b"k") == own


@pytest.mark.kafka
@pytest.mark.slow
async def test_it_only_warns_if_parking_was_chosen(database, kafka, topics, topic):
    relay = await to_kafka(database, kafka, topics, topic, CDC_ON_REFUSED="park")
    await relay.succeeds("init", "--yes")
    await database.insert_event(payload=HUGE)

    async with relay.process() as process:
        await eventually(lambda: has_alarm(process, "warning"), 30)


@pytest.mark.kafka
@pytest.mark.parametrize(
    "limit", ["1MB", pytest.param("8MB", id="the topic's", marks=pytest.mark.slow)]
)
async def test_a_recovery_parks_it_and_its_successors_in_later_chunks(
    database, kafka, topics, topic, limit
):
    relay = await to_kafka(
        database, kafka, topics, topic, CDC_KAFKA__MAX_REQUEST_BYTES=limit
    )
    await relay.succeeds("init", "--yes")
    async with relay.process() as process:
        own = [await database.insert_event(key="k")]
        await topics.read(topic, 1, 60)
        assert await process.stop() == 0
    await database.drop_slot()
    for payload in ("", HUGE, "", "", HUGE):
        own.append(await database.insert_event(key="k", payload=payload))
        await database.execute(FILL)

    await relay.succeeds("recover", "--yes")

    assert await ids(topics, topic, b"k") == own[:2]
    assert await parked(relay) == own[2:]
    others = await ids(topics, topic, b"other")
    assert len(others) == len(set(others)) == 5 * FILLERS


@pytest.mark.kafka
@pytest.mark.slow
async def test_other_rejections_and_a_plain_replay_still_stop(
    database, kafka, topics, topic
):
    relay = await to_kafka(
        database, kafka, topics, topic, CDC_OUTBOX__TOPIC="{aggregatetype}"
    )
    await relay.succeeds("init", "--yes")
    await database.insert_event(topic, payload=HUGE)
    # Without the relay's lock, a replay cannot park, and must not just omit the row.
    await relay.output("replay", "--since", "1h", "--yes", code=REJECTED)
    invalid = await database.insert_event("not a topic")

    reason, _ = await relay.stops(REJECTED)

    assert "not a topic" in reason or invalid in reason


@pytest.mark.kafka
@pytest.mark.slow
@pytest.mark.timeout(400)
async def test_it_stops_while_it_cannot_be_parked(
    database, kafka_proxy_port, kafka_certificate
):
    with SharedKafka(
        KAFKA_VERSION,
        proxy_port=kafka_proxy_port,
        certificate=kafka_certificate,
        properties={"allow.everyone.if.no.acl.found": "false"},
    ) as broker:
        async with Topics(broker.bootstrap_servers, "shop") as topics:
            orders, store, user = "shop.orders", "shop.orders.parked", f"User:{USER}"
            relay = await to_kafka(
                database, broker, topics, orders, CDC_KAFKA__DELIVERY="at_least_once"
            )
            await relay.succeeds("init", "--yes")
            relay.overrides |= {
                "CDC_KAFKA__BOOTSTRAP_SERVERS": broker.address("SASL"),
                "CDC_KAFKA__SECURITY_PROTOCOL": "SASL_PLAINTEXT",
                "CDC_KAFKA__SASL__USERNAME": USER,
                "CDC_KAFKA__SASL__PASSWORD": PASSWORD,
            }
            for name in (orders, "walferry.positions"):
                await topics.allow(name, user, "Read", "Write")
            huge = await database.insert_event(key="k", payload=HUGE)
            await database.insert_event(key="k")

            async def assert_stops():
                reason, remedy = await relay.stops(REJECTED)
                assert huge in reason
                assert "CDC_KAFKA__MAX_REQUEST_BYTES" in remedy
                assert store in reason + remedy

            await assert_stops()  # it may not read the topic
            await topics.allow(store, user, "Read")
            await assert_stops()  # nor create it
            await topics.create(store, configs={"cleanup.policy": "compact"})
            await assert_stops()  # nor write to it
            await topics.allow(store, user, "Write")
            async with relay.process() as process:
                await process.shows("walferry_parked_events", 2)
            assert await topics.read_to_end(orders) == []


@pytest.fixture
async def receiver():
    async def limited(seen):
        return web.Response(status=413 if len(seen.body) > 5000 else 200)

    async with Receiver().listening() as listening:
        listening.respond = limited
        yield listening


async def to_http(database, receiver):
    settings = {"CDC_SINK": "http", "CDC_HTTP_SINK__URL": receiver.url}
    relay = Relay(source=database, overrides=settings)
    await relay.succeeds("init", "--yes")
    return relay


@pytest.mark.slow
async def test_a_senders_recovery_parks_it_in_a_new_table(database, receiver):
    relay = await to_http(database, receiver)
    await database.execute("DROP TABLE walferry_parked")
    async with relay.process() as process:
        await process.streaming()
        assert await process.stop() == 0
    await database.drop_slot()
    own = [await database.insert_event(key="k", payload=p) for p in ("x" * 9000, "")]
    other = await database.insert_event(key="other")

    await relay.succeeds("recover", "--yes")

    assert list(receiver.ids) == [other]
    assert await parked(relay) == own


@pytest.mark.slow
async def test_a_sender_stops_and_loses_nothing_if_it_may_not_park(database, receiver):
    relay = await to_http(database, receiver)
    await database.execute(
        "CREATE FUNCTION deny() RETURNS trigger LANGUAGE plpgsql"
        " AS 'BEGIN RAISE insufficient_privilege; END';"
        " CREATE TRIGGER deny BEFORE INSERT ON walferry_parked"
        " FOR EACH ROW EXECUTE FUNCTION deny()"
    )
    own = [await database.insert_event(key="k", payload=p) for p in ("x" * 9000, "")]

    reason, _ = await relay.stops(REJECTED)

    assert own[0] in reason
    await database.execute("DROP TRIGGER deny ON walferry_parked")
    async with relay.process() as process:
        await process.shows("walferry_parked_events", 2)
    assert not receiver.ids


async def test_the_manuals_constraint_fails_the_request(database, tmp_path):
    settings = {
        "CDC_SINK": "jsonl",
        "CDC_JSONL__PATH": str(tmp_path / "events.jsonl"),
        "CDC_OUTBOX__DELAYED": "true",
    }
    await Relay(source=database, overrides=settings).succeeds("init", "--yes")
    await database.insert_event(payload=HUGE)  # existing rows are no obstacle
    (recipe,) = blocks("docs/parking.md", "sql")

    await database.execute(recipe)

    for table, more, due in [("", "", ""), ("_delayed", ", due_at", ", now()")]:
        insert = (
            f"INSERT INTO outbox{table}"
            f" (aggregatetype, aggregateid, type, payload{more})"
            f" VALUES ('order', '1', 'Placed', to_jsonb(repeat('x', %s)){due})"
        )
        await database.execute(insert, 999_998)
        with pytest.raises(psycopg.errors.CheckViolation):
            await database.execute(insert, 999_999)
