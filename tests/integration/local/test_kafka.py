"""A local Kafka is ready once started, and gone once closed."""

import socket
lazy from collections.abc import Callable

import pytest
from aiokafka import AIOKafkaProducer

from cdc.errors import RequirementMissing
from cdc.local import LocalKafka
from cdc.local.kafka import _cluster_id
from cdc.local.ports import is_listening
from tests.servers.kafka import Topics

pytestmark = pytest.mark.kafka


async def send(broker: LocalKafka, topic: str, value: bytes) -> None:
    async with AIOKafkaProducer(
        bootstrap_servers=broker.bootstrap_servers, acks="all", enable_idempotence=True
    ) as producer:
        await producer.send_and_wait(topic, value)


async def values(broker: LocalKafka, topic: str) -> list[bytes]:
    async with Topics(broker.bootstrap_servers, "nothing to delete") as topics:
        return [record.value for record in await topics.read_to_end(topic)]


@pytest.mark.slow
async def test_acknowledged_records_survive_kill_and_stop(
    private_kafka: Callable[..., LocalKafka], topic: str
) -> None:
    """The broker restarts with the same data and port."""
    broker = private_kafka()
    address = broker.bootstrap_servers
    async with Topics(address, "nothing to delete") as topics:
        await topics.create(topic)
    await send(broker, topic, b"before the kill")

    broker.kill()
    assert not is_listening(broker.port())
    broker.start()
    await send(broker, topic, b"before the stop")
    broker.stop()
    assert not is_listening(broker.port())
    broker.start()

    assert broker.bootstrap_servers == address
    assert await values(broker, topic) == [b"before the kill", b"before the stop"]

    broker.close()
    assert not broker.folder.exists()
    with socket.create_server(("127.0.0.1", broker.port())):
        pass  # the port is free again


def test_cluster_id_never_starts_with_a_dash() -> None:
    identifiers = {_cluster_id() for _ in range(1000)}
    assert len(identifiers) == 1000
    assert not any(identifier.startswith("-") for identifier in identifiers)
    assert {len(identifier) for identifier in identifiers} == {22}


def test_broker_listens_only_on_loopback(local_kafka: LocalKafka) -> None:
    with pytest.raises(ConnectionRefusedError):
        # A broker that listened on all addresses would accept this connection.
        socket.create_connection(("127.0.0.2", local_kafka.port()), timeout=1)


def test_invalid_property_is_reported_with_kafkas_message() -> None:
    with (
        pytest.raises(RequirementMissing, match=r"log\.segment\.bytes"),
        LocalKafka(properties={"log.segment.bytes": "1"}),
    ):
        pass


@pytest.mark.matrix
async def test_previous_major_version_runs(
    private_kafka: Callable[..., LocalKafka], topic: str
) -> None:
    broker = private_kafka("3.9.1")
    async with Topics(broker.bootstrap_servers, "nothing to delete") as topics:
        await topics.create(topic)
    await send(broker, topic, b"before")
    broker.kill()
    broker.start()
    assert await values(broker, topic) == [b"before"]
