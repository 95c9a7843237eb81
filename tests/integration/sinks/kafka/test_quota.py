"""A broker that is slow or throttles is waited for, and one that is silent is not."""

import asyncio

import pytest

from cdc.errors import SinkUncertain
from cdc.sinks import Withdrawn
from cdc.sinks.kafka.client.quota import MIN_BUDGET_BYTES
from cdc.sinks.kafka.sink import KafkaSink
from tests.integration.sinks.kafka.events import batch, event, options, values
from tests.servers.kafka_gateway import PRODUCE, Gateway

pytestmark = pytest.mark.kafka


@pytest.fixture
async def gateway(kafka, topics, topic):
    await topics.create(topic)
    async with Gateway(kafka.bootstrap_servers) as running:
        yield running


def script(gateway, *, throttles_s, delays_s):
    """Throttle or delay produce requests by number; return the list of their sizes."""
    sizes = []

    async def respond(request):
        if request.api != PRODUCE:
            return await request.forward()
        number = len(sizes)
        sizes.append(len(request.body))
        await asyncio.sleep(delays_s.get(number, 0))
        response = await request.forward()
        return response[:-4] + (1000 * throttles_s.get(number, 0)).to_bytes(4)

    gateway.respond = respond
    return sizes


def backlog(topic, count, size):
    return batch([event(topic, value=b"%*d" % (size, n)) for n in range(count)])


async def numbers(topics, topic):
    return list(map(int, values(await topics.read_to_end(topic))))


async def test_time_in_the_queue_and_throttle_time_cause_no_timeout(
    gateway, topics, topic
):
    """Request 3 is pipelined, so the broker ignores it during the throttle time."""
    delays_s = dict.fromkeys(range(12), 0.4) | {3: 3}
    sizes = script(gateway, throttles_s={2: 3}, delays_s=delays_s)
    settings = options(gateway.address, delivery_timeout_s=2, request_timeout_s=2)
    async with KafkaSink(settings) as sink:
        await (await sink.publish(backlog(topic, 12, 200_000)))

    assert await numbers(topics, topic) == [*range(12)]
    assert len(sizes) == 12, "none was retried"


async def test_throttled_sink_reports_the_delay_and_sends_small_requests(
    gateway, topics, topic
):
    sizes = script(gateway, throttles_s={0: 1}, delays_s={})
    async with KafkaSink(options(gateway.address), "shop-relay") as sink:
        await (await sink.publish(backlog(topic, 1, 1)))
        (trouble,) = sink.troubles
        assert "shop-relay" in trouble
        assert not sink.is_stalled
        await (await sink.publish(backlog(topic, 500, 1000)))

    assert max(sizes) <= MIN_BUDGET_BYTES
    assert await numbers(topics, topic) == [0, *range(500)]


async def test_silence_after_the_throttle_time_still_times_out(gateway, topic):
    script(gateway, throttles_s={0: 1}, delays_s={1: 5})
    async with KafkaSink(options(gateway.address, delivery_timeout_s=1)) as sink:
        await (await sink.publish(backlog(topic, 1, 1)))
        with pytest.raises(SinkUncertain):
            await sink.publish(backlog(topic, 500, 1000))


async def test_shutdown_withdraws_what_the_quota_holds_back(gateway, topic):
    script(gateway, throttles_s={0: 20}, delays_s={})
    async with KafkaSink(options(gateway.address)) as sink:
        await (await sink.publish(backlog(topic, 1, 1)))
        sink.wind_down(0.5)

        # The first is queued, the second waits for room, and the third comes too late.
        deliveries = [await sink.publish(backlog(topic, n, 1000)) for n in (1, 500, 1)]

        for delivery in deliveries:
            with pytest.raises(Withdrawn):
                await delivery
