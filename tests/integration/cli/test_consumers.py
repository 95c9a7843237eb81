"""``cdc consumers`` counts what each group has yet to read, or says that it cannot."""

import asyncio
import json
import re
import struct
import time
from collections import Counter
from contextlib import closing

import pytest
import redis
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from confluent_kafka import Consumer, ShareConsumer
from prometheus_client.parser import text_string_to_metric_families

from cdc.errors import ExitCode, SettingsError
from cdc.local import PortLease
from cdc.local.aws import aws_environment
from tests.guides import section
from tests.relays.harness import Relay
from tests.relays.process import cdc
from tests.servers.kafka_gateway import Gateway
from tests.servers.redis import FLAVORS, redis_server
from tests.waiting import eventually

NO_DATABASE = {"CDC_POSTGRES__DSN": "host=/nonexistent user=app"}
OTHER = "User:somebody-else"


async def document(settings, *options, code=0):
    found, out, err = await cdc(
        "consumers", "--json", *options, settings=NO_DATABASE | settings
    )
    assert found == code, out + err
    return json.loads(out)


async def consumers(settings, *options, code=0):
    """Return the command's rows, by group and topic."""
    rows = (await document(settings, *options, code=code))["groups"]
    return {(row["group"], row["topic"]): row for row in rows}


def unread(rows):
    return {group: row["unread"] for (group, _), row in rows.items()}


@pytest.fixture
def on_kafka(kafka, topic):
    return {
        "CDC_KAFKA__BOOTSTRAP_SERVERS": kafka.bootstrap_servers,
        "CDC_OUTBOX__TOPIC": f"{topic}.{{aggregatetype}}.events",
    }


async def produce(kafka, topic, count, **options):
    async with AIOKafkaProducer(bootstrap_servers=kafka.bootstrap_servers) as producer:
        for _ in range(count):
            await producer.send(topic, bytes(200), **{"partition": 0} | options)


async def commit(kafka, group, topic, offset):
    async with AIOKafkaConsumer(
        bootstrap_servers=kafka.bootstrap_servers,
        group_id=group,
        enable_auto_commit=False,
    ) as consumer:
        consumer.assign([TopicPartition(topic, 0)])
        await consumer.commit({TopicPartition(topic, 0): offset})


@pytest.mark.kafka
async def test_records_are_counted_but_not_markers(kafka, topics, topic, on_kafka):
    own = await topics.create(f"{topic}.order.events", partitions=1)
    foreign = await topics.create(f"{topic}.order.commands", partitions=1)
    await produce(kafka, own, 12)
    await commit(kafka, f"{topic}.billing", own, 5)
    await commit(kafka, f"{topic}.shipping", own, 12)
    await commit(kafka, f"{topic}.foreign", foreign, 0)
    async with AIOKafkaProducer(
        bootstrap_servers=kafka.bootstrap_servers, transactional_id=topic
    ) as other:
        await other.begin_transaction()
        await other.send_and_wait(own, b"aborted")
        await other.abort_transaction()

        rows = await consumers(on_kafka)
        assert unread(rows) == {f"{topic}.billing": 7, f"{topic}.shipping": 0}

        await other.begin_transaction()
        await other.send_and_wait(own, b"open")
        await produce(kafka, own, 3)
        rows = await consumers(on_kafka, "--group", f"{topic}.shipping")
        await other.abort_transaction()

    assert unread(rows) == {f"{topic}.shipping": 3}


@pytest.mark.kafka
async def test_old_event_in_a_partition_without_a_commit_fails_the_command(
    kafka, topics, topic, on_kafka, tmp_path
):
    own = await topics.create(f"{topic}.order.events", partitions=2)
    await produce(kafka, own, 1)
    hour_ago_ms = int((time.time() - 3600) * 1000)
    await produce(kafka, own, 2, partition=1, timestamp_ms=hour_ago_ms)
    await commit(kafka, topic, own, 1)
    file = tmp_path / "groups.prom"

    await consumers(on_kafka, "--max-age", "2h")
    options = "--max-age", "10m", "--metrics", str(file)
    rows = await consumers(on_kafka, *options, code=ExitCode.UNHEALTHY)

    assert 3600 <= rows[topic, own]["oldest_s"] < 7200
    families = text_string_to_metric_families(file.read_text("utf-8"))
    metrics = {one.name: one.samples[0].value for one in families}
    assert metrics["walferry_group_unread_events"] == 2
    assert metrics["walferry_group_oldest_unread_seconds"] >= 3600
    assert metrics["walferry_group_unknown"] == 0


@pytest.mark.kafka
async def test_groups_near_and_far_and_past_the_retention(
    kafka, topics, topic, on_kafka
):
    own = await topics.create(f"{topic}.order.events", partitions=1)
    await produce(kafka, own, 3000)
    offsets = (5, 10, 11, 1500, 2000, 2999, 3000, 3001)
    for offset in offsets:
        await commit(kafka, f"{topic}.{offset}", own, offset)
    await topics.delete_records(own, 0, 10)

    rows = await consumers(on_kafka, code=ExitCode.UNHEALTHY)

    found = [rows[f"{topic}.{offset}", own] for offset in offsets]
    assert [row["unread"] for row in found] == [
        None,
        2990,
        2989,
        1500,
        1000,
        1,
        0,
        None,
    ]
    assert found[1]["is_estimate"]
    assert not any(row["is_estimate"] for row in found[4:])


@pytest.mark.kafka
async def test_partition_that_lost_events_does_not_hide_the_others(
    kafka, topics, topic, on_kafka, tmp_path
):
    own = await topics.create(f"{topic}.order.events", partitions=2)
    await produce(kafka, own, 2)
    await produce(kafka, own, 3, partition=1, timestamp_ms=int(time.time() - 60) * 1000)
    await commit(kafka, topic, own, 1)
    await topics.delete_records(own, 0, 2)
    file = tmp_path / "groups.prom"

    rows = await consumers(on_kafka, "--metrics", str(file), code=ExitCode.UNHEALTHY)

    assert "partition 0" in rows[topic, own]["problem"]
    families = text_string_to_metric_families(file.read_text("utf-8"))
    metrics = {one.name: one.samples[0].value for one in families}
    assert metrics["walferry_group_unread_events"] == rows[topic, own]["unread"] == 3
    assert metrics["walferry_group_oldest_unread_seconds"] >= 60
    assert metrics["walferry_group_unknown"] == 1


@pytest.mark.kafka
@pytest.mark.parametrize("protocol", ["classic", "consumer"])
async def test_topic_without_a_commit_counts_while_assigned_or_named(
    kafka, topics, topic, on_kafka, protocol
):
    orders, refunds, _unrelated = [
        await topics.create(f"{topic}.{name}.events")
        for name in ("order", "refund", "click")
    ]
    await produce(kafka, refunds, 5)
    await commit(kafka, topic, orders, 0)
    settings = {
        "bootstrap.servers": kafka.bootstrap_servers,
        "group.id": topic,
        "group.protocol": protocol,
        "enable.auto.commit": False,
    }
    options = "--group", topic, "--max-age", "0s"
    with closing(Consumer(settings)) as member:
        member.subscribe([orders, refunds])
        await eventually(lambda: member.poll(0.1) or len(member.assignment()) == 2, 60)

        live = await consumers(on_kafka, *options, code=ExitCode.UNHEALTHY)

    assert list(await consumers(on_kafka, *options)) == [(topic, orders)]
    named = "--topic", refunds, "--topic", "mistyped"
    dead = await consumers(on_kafka, *options, *named, code=ExitCode.UNHEALTHY)
    assert dead.pop((topic, "mistyped"))["unread"] is None
    for rows in live, dead:
        counts = {name: row["unread"] for (_, name), row in rows.items()}
        assert counts == {orders: 0, refunds: 5}


@pytest.mark.kafka
@pytest.mark.slow
async def test_share_group_is_a_note_unless_it_is_named(kafka, topics, topic, on_kafka):
    own, mailer = await topics.create(f"{topic}.order.events"), f"{topic}.mailer"
    await commit(kafka, topic, own, 0)
    settings = {"bootstrap.servers": kafka.bootstrap_servers, "group.id": mailer}
    with closing(ShareConsumer(settings)) as member:
        member.subscribe([own])

        async def is_noted():
            member.poll(0.5)
            notes = (await document(on_kafka))["not_checked"]
            return mailer in [note["group"] for note in notes]

        await eventually(is_noted, 60)

    _, out, _ = await cdc("consumers", settings=NO_DATABASE | on_kafka)
    rows = await consumers(on_kafka, "--group", mailer, code=ExitCode.UNHEALTHY)

    assert mailer in out
    assert "share group" in rows[mailer, None]["problem"]


class MovingCoordinator(Gateway):
    """Answers the first two requests of each kind as a coordinator that is moving."""

    def __init__(self, broker):
        super().__init__(broker)
        self.refused = Counter()

    async def respond(self, request):
        response = await request.forward()
        # OffsetFetch, DescribeGroups and ListGroups: the error code, and its place.
        refusals = {9: (16, len(response) - 2), 15: (16, 8), 16: (14, 4)}
        if request.api not in refusals or self.refused[request.api] == 2:
            return response
        self.refused[request.api] += 1
        code, at = refusals[request.api]
        return response[:at] + struct.pack(">h", code) + response[at + 2 :]


@pytest.mark.kafka
async def test_moving_coordinator_is_asked_again(kafka, topics, topic, on_kafka):
    own = await topics.create(f"{topic}.order.events")
    await produce(kafka, own, 3)
    await commit(kafka, topic, own, 1)
    async with MovingCoordinator(kafka.bootstrap_servers) as gateway:
        through = {"CDC_KAFKA__BOOTSTRAP_SERVERS": gateway.address}

        assert unread(await consumers(on_kafka | through)) == {topic: 2}

    assert list(gateway.refused.values()) == [2, 2, 2]


class OthersGroup(Gateway):
    """Lists one more group, as Kafka does for a user with Describe on the cluster."""

    group = ""

    async def respond(self, request):
        response = await request.forward()
        if request.api != 16:
            return response
        count = (int.from_bytes(response[6:10]) + 1).to_bytes(4)
        entry = len(self.group).to_bytes(2) + self.group.encode() + b"\0\x08consumer"
        return response[:6] + count + entry + response[10:]


@pytest.mark.kafka
async def test_group_that_is_listed_but_denied_is_only_a_note(
    kafka, kafka_security, topics, topic, on_kafka
):
    own = await topics.create(f"{topic}.order.events")
    await commit(kafka, topic, own, 0)
    await topics.allow_group(f"{topic}.hidden", OTHER)
    async with OthersGroup(kafka_security.sasl) as gateway:
        gateway.group = f"{topic}.hidden"
        through = {"CDC_KAFKA__BOOTSTRAP_SERVERS": gateway.address}

        found = await document(on_kafka | login(kafka_security) | through)

    assert [row["group"] for row in found["groups"]] == [topic]
    assert gateway.group in [note["group"] for note in found["not_checked"]]


def login(kafka_security):
    return {
        "CDC_KAFKA__BOOTSTRAP_SERVERS": kafka_security.sasl,
        "CDC_KAFKA__SECURITY_PROTOCOL": "SASL_PLAINTEXT",
        "CDC_KAFKA__SASL__USERNAME": kafka_security.user,
        "CDC_KAFKA__SASL__PASSWORD": kafka_security.password,
    }


class CommitsBetweenSamples(Gateway):
    """Calls ``commit`` in front of the second request for a group's offsets."""

    async def respond(self, request):
        if request.api == 9 and self.requests[9] == 2:
            await self.commit()
        return await request.forward()


@pytest.mark.kafka
async def test_rate_comes_from_two_samples(kafka, topics, topic, on_kafka):
    own = await topics.create(f"{topic}.order.events")
    await produce(kafka, own, 300)
    await commit(kafka, topic, own, 0)
    async with CommitsBetweenSamples(kafka.bootstrap_servers) as gateway:
        gateway.commit = lambda: commit(kafka, topic, own, 100)
        through = {"CDC_KAFKA__BOOTSTRAP_SERVERS": gateway.address}

        rows = await consumers(on_kafka | through, "--group", topic, "--rate")

    row = rows[topic, own]
    assert row["events_per_s"] * row["caught_up_s"] == pytest.approx(200, rel=0.05)
    assert row["unread"] == 200


@pytest.mark.kafka
async def test_missing_acl_is_named(kafka, kafka_security, topics, topic, on_kafka):
    own = await topics.create(f"{topic}.order.events", partitions=1)
    await produce(kafka, own, 2)
    for group in (topic, f"{topic}.hidden"):
        await commit(kafka, group, own, 1)
    await topics.allow_group(f"{topic}.hidden", OTHER)
    await topics.allow(own, f"User:{kafka_security.user}", "Describe")
    settings = on_kafka | login(kafka_security)
    groups = [f"--group={topic}{end}" for end in ("", ".hidden", ".new")]

    rows = await consumers(settings, *groups, code=ExitCode.UNHEALTHY)

    assert list(unread(rows).values()) == [None] * 3
    assert "Read on the topic" in rows[topic, own]["problem"]
    assert "Describe on the group" in rows[f"{topic}.hidden", None]["problem"]


@pytest.mark.redis
@pytest.mark.parametrize("flavor", FLAVORS)
async def test_redis_counts_pending_entries_until_they_are_trimmed(flavor):
    with redis_server(flavor) as server, redis.Redis.from_url(server.url) as client:
        settings = {
            "CDC_SINK": "redis",
            "CDC_REDIS__URL": server.url,
            "CDC_OUTBOX__TOPIC": "orders",
        }
        ids = [client.xadd("orders", {"id": number}) for number in range(12)]
        for group, acknowledged in ("billing", 5), ("shipping", 12), ("slow", 2):
            client.xgroup_create("orders", group, "0")
            count = acknowledged if group == "slow" else 12
            client.xreadgroup(group, "one", {"orders": ">"}, count)
            client.xack("orders", group, *ids[:acknowledged])
        client.xgroup_create("orders", "new", "$")
        expected = {"billing": 7, "shipping": 0, "slow": 10, "new": 0}

        client.xtrim("orders", maxlen=10, approximate=False)
        assert unread(await consumers(settings)) == expected

        client.xtrim("orders", maxlen=3, approximate=False)
        with client.pipeline() as many:
            for number in range(3000):
                many.xadd("orders", {"id": number})
            many.execute()
        rows = await consumers(settings, code=ExitCode.UNHEALTHY)

    assert unread(rows)["billing"] is unread(rows)["slow"] is None
    assert (unread(rows)["shipping"], rows["new", "orders"]["is_estimate"]) == (
        3000,
        True,
    )


@pytest.mark.redis
async def test_redis_age_is_that_of_the_oldest_pending_or_new_entry():
    with redis_server() as server, redis.Redis.from_url(server.url) as client:
        settings = {
            "CDC_SINK": "redis",
            "CDC_REDIS__URL": server.url,
            "CDC_OUTBOX__TOPIC": "orders",
        }
        ids = [
            client.xadd("orders", {"id": hours}, int(time.time() - hours * 3600) * 1000)
            for hours in (3, 2, 1)
        ]
        for group, read, acknowledged in (
            ("pending", 2, 1),
            ("new", 2, 2),
            ("done", 3, 3),
        ):
            client.xgroup_create("orders", group, "0")
            client.xreadgroup(group, "one", {"orders": ">"}, read)
            client.xack("orders", group, *ids[:acknowledged])

        rows = await consumers(settings, "--max-age", "90m", code=ExitCode.UNHEALTHY)

    ages = {
        group: (row["oldest_s"] and row["oldest_s"] // 3600, bool(row["problem"]))
        for (group, _), row in rows.items()
    }
    assert ages == {"pending": (2, True), "new": (1, False), "done": (None, False)}


@pytest.mark.redis
@pytest.mark.slow
async def test_redis_rate_counts_acknowledgements():
    with redis_server() as server, redis.Redis.from_url(server.url) as client:
        settings = {
            "CDC_SINK": "redis",
            "CDC_REDIS__URL": server.url,
            "CDC_OUTBOX__TOPIC": "orders",
        }
        ids = [client.xadd("orders", {"id": number}) for number in range(5000)]
        for group in "busy", "stuck":
            client.xgroup_create("orders", group, "0")
            client.xreadgroup(group, "one", {"orders": ">"})
        measuring = asyncio.create_task(consumers(settings, "--rate"))
        while not (await asyncio.wait([measuring], timeout=0.05))[0]:
            client.xack("orders", "busy", ids.pop(0))

    busy, stuck = measuring.result().values()
    assert min(busy["events_per_s"], busy["caught_up_s"]) > 0
    assert (stuck["events_per_s"], stuck["caught_up_s"]) == (0, None)


@pytest.mark.redis
@pytest.mark.postgres
async def test_redis_streams_of_a_template_are_those_that_the_relay_wrote(source_of):
    source = await source_of()
    with redis_server(settings={"appendonly": "yes"}) as server:
        relay = Relay(
            source=source, overrides={"CDC_SINK": "redis", "CDC_REDIS__URL": server.url}
        )
        await relay.succeeds("init", "--yes")
        await source.insert_event()
        with redis.Redis.from_url(server.url) as client:
            async with relay.process():
                (stream,) = await eventually(lambda: client.keys("outbox.event.*"))
            client.xgroup_create(stream, "billing", "0")
            client.xgroup_create("outbox.event.foreign", "other", "0", mkstream=True)
            client.xgroup_create(stream, "shipping", "$")
        guide = section("docs/operating-a-consumer.md", "What is it doing?")
        (as_printed,) = re.findall(r"\$ cdc (consumers .*)", guide)

        for command in ("consumers", as_printed):
            _head, *rows = (await relay.succeeds(*command.split())).splitlines()

            assert [row.split()[:3] for row in rows] == [
                ["billing", stream.decode(), "1"],
                ["shipping", stream.decode(), "0"],
            ]


async def test_topic_needs_a_group():
    code, _, err = await cdc("consumers", "--topic", "orders", settings=NO_DATABASE)

    assert code == SettingsError.exit_code
    assert "--group" in err


async def test_group_is_unknown_while_the_broker_is_away():
    with PortLease() as unused:
        settings = {"CDC_KAFKA__BOOTSTRAP_SERVERS": f"127.0.0.1:{unused.port}"}

        rows = await consumers(settings, "--group=billing", code=ExitCode.UNHEALTHY)

    assert unread(rows) == {"billing": None}


@pytest.mark.parametrize(
    ("sink", "tool"), [("rabbitmq", "rabbitmqctl"), ("sqs", "CloudWatch")]
)
async def test_other_sinks_are_referred_to_their_own_monitoring(sink, tool):
    with PortLease() as unused:
        address = f"127.0.0.1:{unused.port}"
        settings = aws_environment(f"http://{address}") | {
            "CDC_SINK": sink,
            "CDC_RABBITMQ__URL": f"amqp://{address}",
        }

        code, _, err = await cdc("consumers", settings=NO_DATABASE | settings)

    assert code == ExitCode.REQUIREMENT
    assert tool in err
