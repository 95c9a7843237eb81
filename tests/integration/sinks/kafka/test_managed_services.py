"""Limits of managed services and degraded clusters, simulated in front of Kafka."""

import asyncio
import socket
import time

import pytest
from aiokafka.protocol import admin
from aiokafka.protocol.metadata import MetadataResponse_v5

from cdc.check_result import Status
from cdc.errors import SinkUnavailable
from cdc.sinks.kafka.client.connections import REQUEST_TIMEOUT_S
from cdc.sinks.kafka.client.errors import FenceUnsupported
from cdc.sinks.kafka.reader import KafkaReader
from cdc.sinks.kafka.sink import KafkaSink
from tests.integration.sinks.kafka.events import batch, options, values
from tests.integration.sinks.kafka.exactly_once.relay import (
    Relay,
    event,
    prepared,
    publish,
)
from tests.integration.sinks.kafka.exactly_once.test_read_back import held
from tests.servers.kafka_gateway import (
    ADD_PARTITIONS,
    API_VERSIONS,
    CREATE_TOPICS,
    DESCRIBE_CONFIGS,
    FETCH,
    HOST,
    METADATA,
    PRODUCE,
    Gateway,
)
from tests.waiting import eventually

pytestmark = pytest.mark.kafka


@pytest.fixture
async def gateway(kafka, topics, topic):
    await topics.create(topic)
    async with Gateway(kafka.bootstrap_servers) as running:
        yield running


@pytest.mark.parametrize("forbidden", [str(16 << 20).encode(), b"segment."])
async def test_state_and_parked_topics_are_created_despite_a_restrictive_topic_policy(
    gateway, topic, forbidden
):
    async def respond(request):
        if request.api != CREATE_TOPICS or forbidden not in request.body:
            return await request.forward()
        kind = getattr(admin, f"CreateTopicsRequest_v{request.version}")
        ((name, *_),) = kind.decode(request.body).create_topic_requests
        return kind.RESPONSE_TYPE.SCHEMA.encode([0, [(name, 44, "not allowed")]])

    gateway.respond = respond
    sink = KafkaSink(
        options(gateway.address, state_topic=f"{topic}.s", parked_topic=f"{topic}.p")
    )
    for store in (sink.positions, sink.parking):
        assert await store.make()
        (result,) = await store.check()
        # With Kafka's default segments, compaction comes late.
        assert result.status is (
            Status.WARNING if forbidden == b"segment." else Status.OK
        )


def without(api):
    async def respond(request):
        response = await request.forward()
        if request.api != API_VERSIONS:
            return response
        found = admin.ApiVersionResponse_v0.decode(response)
        found.api_versions = [one for one in found.api_versions if one[0] != api]
        return found.encode()

    return respond


async def test_cluster_without_transactions_needs_at_least_once(gateway, topics, topic):
    gateway.respond = without(ADD_PARTITIONS)
    settings = await prepared(gateway.address, topic)

    with pytest.raises(FenceUnsupported):
        await KafkaSink(settings).make()
    with pytest.raises(FenceUnsupported):
        await publish(Relay(settings), event(topic, 1))

    chosen = settings.model_copy(update={"delivery": "at_least_once"})
    assert await KafkaSink(chosen).make() == []
    assert not await publish(Relay(chosen), event(topic, 2))
    assert values(await topics.read_to_end(topic)) == [b"2"]


async def test_transient_metadata_error_is_not_a_missing_topic(gateway, topic):
    async def respond(request):
        name = bytes([len(topic) + 1]) + topic.encode()
        return (await request.forward()).replace(b"\0\0" + name, b"\0\5" + name)

    gateway.respond = respond
    with pytest.raises(SinkUnavailable, match="cannot be looked up"):
        await KafkaSink(options(gateway.address), required_topics=[topic]).__aenter__()


async def hang_up_on_describe_configs(request):
    if request.api == DESCRIBE_CONFIGS:
        raise ConnectionResetError
    return await request.forward()


@pytest.mark.parametrize(
    "respond", [without(DESCRIBE_CONFIGS), hang_up_on_describe_configs]
)
async def test_exactly_once_works_without_describe_configs(gateway, topic, respond):
    gateway.respond = respond
    settings = await prepared(gateway.address, topic)

    assert await publish(Relay(settings), event(topic, 1))
    results = await KafkaSink(settings).check([topic])
    assert [one.name for one in results if one.status is not Status.OK] == [
        "kafka.topic_limits"
    ]


async def test_requests_stay_below_the_limit_of_event_hubs(gateway, topics, topic):
    wide = await topics.create(f"{topic}.wide", partitions=12)
    events = [
        event(wide, n, key=b"%d" % n)._replace(value=bytes(209_200)) for n in range(40)
    ]
    async with KafkaSink(options(gateway.address)) as sink:
        await (await sink.publish(batch(events)))

    assert 600_000 < gateway.largest_request <= 1_046_528
    assert len(await topics.read_to_end(wide)) == len(events)


async def test_unresponsive_broker_does_not_delay_startup(gateway, topic):
    """It is the first bootstrap server, has the lowest id and is named controller."""

    async def respond(request):
        response = await request.forward()
        if (request.api, request.version) != (METADATA, 5):
            return response
        metadata = MetadataResponse_v5.decode(response)
        metadata.brokers.append((0, HOST, port, None))
        metadata.controller_id = 0
        return metadata.encode()

    settings = await prepared(
        gateway.address, topic, create_topics=True, topic_replication=1
    )
    gateway.respond = respond
    with socket.create_server((HOST, 0)) as silent:
        port = silent.getsockname()[1]
        servers = {"bootstrap_servers": f"{HOST}:{port},localhost:{gateway.port}"}
        relay = Relay(settings.model_copy(update=servers))
        async with asyncio.timeout(4 * REQUEST_TIMEOUT_S):
            assert await publish(relay, event(f"{topic}.new", 1))


async def test_slow_metadata_does_not_mean_a_missing_topic(gateway, topics, topic):
    async def respond(request):
        if (request.api, request.version) == (METADATA, 10):
            await asyncio.sleep(2.2)
        return await request.forward()

    gateway.respond = respond
    async with KafkaSink(options(gateway.address), required_topics=[topic]) as sink:
        await (await sink.publish(batch(event(topic, 1))))

    assert values(await topics.read_to_end(topic)) == [b"1"]


async def test_throttle_time_delays_the_next_request(gateway, topic):
    times = []

    async def respond(request):
        response = await request.forward()
        if request.api != PRODUCE:
            return response
        times.append(time.monotonic())
        return response[:-4] + (300).to_bytes(4)

    gateway.respond = respond
    async with KafkaSink(options(gateway.address)) as sink:
        for lsn in (1, 2):
            await (await sink.publish(batch(event(topic, lsn))))

    assert times[-1] - times[-2] > 0.29


async def test_fetches_shrink_to_fit_a_quota(gateway, topic):
    async def respond(request):
        response = await request.forward()
        if request.api == FETCH and len(response) > 100_000:
            return (10).to_bytes(4) + bytes(10)  # throttled, and no topics
        return response

    gateway.respond = respond
    settings = await prepared(gateway.address, topic, batch_bytes=30_000)
    events = [event(topic, n)._replace(value=bytes(20_000)) for n in range(1, 20)]
    async with asyncio.timeout(30):
        for _ in range(2):
            await publish(Relay(settings), *events)

    async with KafkaReader(settings) as reader:
        assert await held(reader, topic) == [one.event_id for one in events]


async def test_no_request_lets_a_broker_recreate_a_topic(gateway, topics, topic):
    allowed = set()

    async def respond(request):
        if request.api == METADATA and topic.encode() in request.body:
            allowed.add(request.body[-1 if request.version == 5 else -4])
        return await request.forward()

    gateway.respond = respond
    async with Relay(await prepared(gateway.address, topic)).leading() as sink:
        await (await sink.publish(batch(event(topic, 1))))
        await topics.delete(topic)

        async def is_missed():
            await sink._session.sender.producer.connections.force_metadata_update()
            return sink._session.sender.topics.known(topic) is None

        await eventually(is_missed)

    assert allowed == {0}


async def test_status_lists_a_limited_number_of_missing_topics(kafka, topic):
    async with KafkaSink(options(kafka.bootstrap_servers)) as sink:
        await sink.publish(batch([event(f"{topic}.{n}", n) for n in range(500)]))

        assert len(sink.troubles) == 21
        assert "480 more topics" in sink.troubles[-1]


@pytest.mark.slow
async def test_compacted_topic_ends_with_the_newest_value(kafka, topics, topic):
    eager = {"segment.ms": "100", "min.cleanable.dirty.ratio": "0.01"}
    await topics.create(topic, configs={"cleanup.policy": "compact", **eager})
    relay = Relay(await prepared(kafka.bootstrap_servers, topic))
    events = [event(topic, lsn) for lsn in (1, 2, 3)]

    async def is_compacted():
        await (await sink.publish(batch(event(topic, 9, key=b"other"))))
        return b"1" not in values(await topics.read_to_end(topic))

    async with relay.leading() as sink:
        await (await sink.publish(batch(events)))
        await eventually(is_compacted, 90)
    await publish(relay, *events)

    records = await topics.read_to_end(topic)
    assert [one.value for one in records if one.key == b"key"] == [b"3"]
