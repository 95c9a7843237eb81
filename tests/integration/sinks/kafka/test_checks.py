"""The Kafka checks report a real cluster's problems, and change nothing in it."""

import asyncio
from typing import Any

import pytest

from cdc.check_result import Status
from cdc.errors import SinkUnavailable
from cdc.sinks.kafka.sink import KafkaSink
from tests.integration.sinks.kafka.events import options, positions_in
from tests.servers.kafka_security import PROXIED, SharedKafka
lazy from tests.servers.kafka import Topics

pytestmark = pytest.mark.kafka


async def found(sink: KafkaSink, *topics: str) -> dict[str, tuple[Status, str]]:
    async with asyncio.timeout(15):
        findings = await sink.check(topics)
    for one in findings:
        assert bool(one.remedy) is (one.status is not Status.OK), one
        assert "\n" not in one.detail + one.remedy
    return {one.name: (one.status, one.detail) for one in findings}


async def test_healthy_cluster_and_topic_pass(
    kafka: Any, topics: Topics, topic: str
) -> None:
    await topics.create(topic, partitions=3)

    sink = KafkaSink(options(kafka.bootstrap_servers, state_topic=f"{topic}.positions"))
    await sink.positions.make()

    seen = await found(sink, topic)

    assert {status for status, _ in seen.values()} == {Status.OK}
    assert "3 partitions" in seen["kafka.topic"][1]
    assert set(seen) == {
        "kafka.broker",
        "kafka.credentials",
        "kafka.topic",
        "kafka.message_size",
        "kafka.retention",
        "kafka.state_topic",
        "kafka.exactly_once",
    }


@pytest.mark.parametrize(
    ("configs", "name"),
    [
        ({"max.message.bytes": "50000"}, "kafka.message_size"),
        ({"retention.ms": "60000"}, "kafka.retention"),
        ({"cleanup.policy": "compact"}, "kafka.cleanup_policy"),
        ({"message.timestamp.type": "LogAppendTime"}, "kafka.timestamps"),
        ({"unclean.leader.election.enable": "true"}, "kafka.durability"),
        ({"message.timestamp.before.max.ms": "60000"}, "kafka.timestamps"),
    ],
)
async def test_risky_topic_settings_give_a_warning(
    kafka: Any, topics: Topics, topic: str, configs: dict[str, str], name: str
) -> None:
    await topics.create(topic, configs=configs)

    seen = await found(KafkaSink(options(kafka.bootstrap_servers)), topic)

    warnings = {n for n, (status, _) in seen.items() if status is Status.WARNING}
    assert warnings == {name}
    assert topic in seen[name][1]


async def test_missing_topic_fails_unless_creation_is_enabled(
    kafka: Any, topics: Topics, topic: str
) -> None:
    servers = kafka.bootstrap_servers

    missing = await found(KafkaSink(options(servers)), topic)
    to_make = await found(KafkaSink(options(servers, create_topics=True)), topic)

    assert missing["kafka.topic"] == (Status.FAILURE, f"topic {topic} does not exist")
    assert to_make["kafka.topic"][0] is Status.OK
    assert await topics.names() == []


async def test_illegal_topic_name_fails(kafka: Any) -> None:
    seen = await found(KafkaSink(options(kafka.bootstrap_servers)), "bad topic/!")

    assert seen["kafka.topic"][0] is Status.FAILURE


async def test_unreachable_advertised_listener_is_named(
    local_kafka: SharedKafka, kafka_proxy_port: int
) -> None:
    """The bootstrap address responds, but the advertised one does not."""
    where = f"127.0.0.1:{local_kafka.port(PROXIED)}"

    (broker,) = await KafkaSink(options(where)).check([])
    with pytest.raises(SinkUnavailable) as unavailable:
        async with positions_in(options(where, request_timeout_s=1), "any") as store:
            await store.read("shop")

    for told in (broker.remedy, unavailable.value.hint):
        assert f"127.0.0.1:{kafka_proxy_port} (advertised.listeners)" in told


async def test_remedy_for_an_unreachable_broker_names_its_setting() -> None:
    (broker,) = await KafkaSink(options("127.0.0.1:1")).check([])

    assert "CDC_KAFKA__BOOTSTRAP_SERVERS" in broker.remedy


async def test_unreachable_broker_is_one_failure_with_the_address() -> None:
    seen = await found(KafkaSink(options("127.0.0.1:1")), "any")

    assert set(seen) == {"kafka.broker"}
    assert seen["kafka.broker"][0] is Status.FAILURE
    assert "127.0.0.1:1" in seen["kafka.broker"][1]
