"""Produce requests are pipelined, but only where the broker enforces their order."""

import asyncio

import pytest

from cdc.errors import RecordRefused
from cdc.sinks.kafka.sink import KafkaSink
from tests.integration.sinks.kafka.events import batch, event, events, options, values
from tests.servers.kafka_gateway import API_VERSIONS, PRODUCE, Gateway
from tests.servers.proxy import Direction
from tests.waiting import eventually

pytestmark = pytest.mark.kafka

NOT_ENOUGH_REPLICAS = 19


async def warm_up(sink, topic):
    """Publish until the broker may have five requests in flight."""
    (broker,) = sink._session.sender.producer.connections.cluster.brokers()

    async def is_warm():
        await (await sink.publish(batch(event(topic, value=b"warm-up"))))
        return sink._session.sender.producer._brokers[broker.nodeId].limit == 5

    await eventually(is_warm, what="the broker responds promptly")


async def publish_singly(sink, these):
    """Publish each event as a batch, without waiting for acknowledgements."""
    return [await sink.publish(batch(one)) for one in these]


async def published(topics, topic):
    return [one for one in values(await topics.read_to_end(topic)) if one != b"warm-up"]


@pytest.fixture
async def gateway(kafka):
    async with Gateway(kafka.bootstrap_servers) as opened:
        yield opened


async def test_five_lost_responses_cause_no_duplicate(kafka_proxy, topics, topic):
    await topics.create(topic)
    sent = events(topic, 20)

    async def has_five():
        return await published(topics, topic) == values(sent[:5])

    async with KafkaSink(options(kafka_proxy.address)) as sink:
        await warm_up(sink, topic)
        kafka_proxy.stall(Direction.TO_CLIENT)
        deliveries = await publish_singly(sink, sent)
        await eventually(has_five, what="five requests arrive without a response")
        await kafka_proxy.drop_connections()
        kafka_proxy.resume()
        await asyncio.gather(*deliveries)

    assert await published(topics, topic) == values(sent)


@pytest.mark.parametrize("read_bytes", [1, 100, 65536])
async def test_responses_are_matched_however_the_network_splits_them(
    kafka_proxy, topics, topic, read_bytes
):
    await topics.create(topic)
    sent = events(topic, 4)

    async def has_all():
        return await published(topics, topic) == values(sent)

    async with KafkaSink(options(kafka_proxy.address)) as sink:
        await warm_up(sink, topic)
        connections = sink._session.sender.producer.connections
        before = connections.transports()
        kafka_proxy.stall(Direction.TO_CLIENT)
        kafka_proxy.chunk(read_bytes, Direction.TO_CLIENT)
        deliveries = await publish_singly(sink, sent)
        metadata = asyncio.create_task(connections.describe([topic], limit_s=30))
        await eventually(has_all, what="the requests arrive without a response")
        kafka_proxy.resume()
        async with asyncio.timeout(30):
            await asyncio.gather(*deliveries, metadata)

        assert [found[1] for found in metadata.result().topics] == [topic]
        assert connections.transports() == before


async def test_events_that_wait_for_a_broker_share_one_request(gateway, topics, topic):
    await topics.create(topic, partitions=3)
    sent = [event(topic, b"%d" % number) for number in range(100)]

    async with KafkaSink(options(gateway.address)) as sink:
        await warm_up(sink, topic)
        gateway.requests.clear()
        await asyncio.gather(*await publish_singly(sink, sent))
        assert len(await published(topics, topic)) == 100

    assert gateway.requests[PRODUCE] <= 5 + 3


@pytest.mark.parametrize("is_first", [True, False])
async def test_no_batch_overtakes_one_that_is_retried(gateway, topics, topic, is_first):
    """Before a partition's first batch, the broker accepts any sequence number."""
    other = await topics.create(f"{topic}.other")
    await topics.create(topic)
    sent, failures = events(topic, 20), [NOT_ENOUGH_REPLICAS]

    async def respond(request):
        if request.api == PRODUCE and failures:
            return request.produced(failures.pop())
        return await request.forward()

    async with KafkaSink(options(gateway.address)) as sink:
        await warm_up(sink, other if is_first else topic)
        gateway.respond = respond
        await asyncio.gather(*await publish_singly(sink, sent))

    assert not failures
    assert await published(topics, topic) == values(sent)


@pytest.mark.parametrize("is_first", [True, False])
async def test_no_batch_overtakes_a_rejected_one(kafka, topics, topic, is_first):
    other = await topics.create(f"{topic}.other")
    await topics.create(topic, configs={"cleanup.policy": "compact"})

    async with KafkaSink(options(kafka.bootstrap_servers)) as sink:
        await warm_up(sink, other if is_first else topic)
        keyless = event(topic, None)
        for delivery in await publish_singly(sink, [keyless, *events(topic, 9)]):
            with pytest.raises(RecordRefused, match=keyless.event_id):
                await delivery

    assert await published(topics, topic) == []


async def test_service_without_producer_state_gets_one_batch_at_a_time(
    gateway, topics, topic
):
    await topics.create(topic)

    async def respond(request):
        response = await request.forward()
        if request.api != API_VERSIONS:
            return response
        describe_producers, unknown = (key.to_bytes(2) + bytes(4) for key in (61, 999))
        # Kafka 3.9 lists 61 APIs, so the count before the list matches too.
        return unknown.join(response.rsplit(describe_producers, 1))

    gateway.respond = respond
    async with KafkaSink(options(gateway.address)) as sink:
        await warm_up(sink, topic)
        gateway.requests.clear()
        await asyncio.gather(*await publish_singly(sink, events(topic, 20)))

    assert gateway.requests[PRODUCE] == 2


async def test_request_does_not_time_out_while_it_waits_for_its_turn(
    gateway, topics, topic
):
    await topics.create(topic)

    async def respond(request):
        if request.api == PRODUCE:
            await asyncio.sleep(0.7)
        return await request.forward()

    async with KafkaSink(options(gateway.address, request_timeout_s=3)) as sink:
        await warm_up(sink, topic)
        gateway.respond = respond
        gateway.requests.clear()
        await asyncio.gather(*await publish_singly(sink, events(topic, 5)))

    assert gateway.requests[PRODUCE] == 5
