"""``cdc consumers`` counts what each group has yet to read, or says that it cannot."""

import json
import re
import time

import pytest
import redis
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from prometheus_client.parser import text_string_to_metric_families

from cdc.errors import ExitCode
from cdc.local import PortLease
from cdc.local.aws import aws_environment
from tests.guides import section
from tests.relays.harness import Relay
from tests.relays.process import cdc
from tests.servers.redis import FLAVORS, redis_server
from tests.waiting import eventually

NO_DATABASE = {"CDC_POSTGRES__DSN": "host=/nonexistent user=app"}
OTHER = "User:somebody-else"


async def consumers(settings, *options, code=0):
    """Return the command's rows, by group and topic."""
    found, out, err = await cdc(
        "consumers", "--json", *options, settings=NO_DATABASE | settings
    )
    assert found == code, out + err
    return {(row["group"], row["topic"]): row for row in json.loads(out)["groups"]}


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
async def test_missing_acl_is_named(kafka, kafka_security, topics, topic, on_kafka):
    own = await topics.create(f"{topic}.order.events", partitions=1)
    await produce(kafka, own, 2)
    for group in (topic, f"{topic}.hidden"):
        await commit(kafka, group, own, 1)
    await topics.allow_group(f"{topic}.hidden", OTHER)
    await topics.allow(own, f"User:{kafka_security.user}", "Describe")
    login = {
        "CDC_KAFKA__BOOTSTRAP_SERVERS": kafka_security.sasl,
        "CDC_KAFKA__SECURITY_PROTOCOL": "SASL_PLAINTEXT",
        "CDC_KAFKA__SASL__USERNAME": kafka_security.user,
        "CDC_KAFKA__SASL__PASSWORD": kafka_security.password,
    }
    groups = [f"--group={topic}{end}" for end in ("", ".hidden", ".new")]

    rows = await consumers(on_kafka | login, *groups, code=ExitCode.UNHEALTHY)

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
