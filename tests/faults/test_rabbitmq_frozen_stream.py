"""The node that leads a stream freezes, and delivery resumes on another."""

import asyncio
import logging
import time

import pytest

from cdc.errors import SinkUnavailable, SinkUncertain
from tests.integration.sinks.rabbitmq.events import batch, numbers
from tests.integration.sinks.rabbitmq.test_stream import stream_to
from tests.servers.rabbitmq import Streams
from tests.servers.rabbitmq_cluster import rabbitmq_cluster
from tests.waiting import eventually

pytestmark = [pytest.mark.rabbitmq, pytest.mark.faults, pytest.mark.slow]

RESUME_LIMIT_S = 60

# As the manual advises. With the default of 60, the broker replaces the stream's leader
# only after 45 to 75 seconds.
SETTINGS = {"net_ticktime": "20"}
RETRIED = (SinkUnavailable, SinkUncertain)


def url_of(nodes):
    return "amqp://" + ",".join(node.stream_url.rpartition("@")[2] for node in nodes)


@pytest.mark.timeout(600)
async def test_stream_resumes_when_its_leader_is_frozen():
    """One relay is connected to the frozen node, the other to a healthy one."""
    with rabbitmq_cluster(settings=SETTINGS) as nodes:
        sinks = {
            "near": stream_to(url_of(nodes), "near"),
            "far": stream_to(url_of(nodes[::-1]), "far"),
        }
        for name in sinks:
            # A stream's first leader is the node on which it is created.
            await stream_to(url_of(nodes[:1]), name).make()
        frozen = asyncio.Barrier(len(sinks) + 1)

        async def relay(name, sink):
            async with sink:
                await (await sink.publish(batch(1, 2)))
                await frozen.wait()
                await frozen.wait()
                began = time.monotonic()
                with pytest.raises(RETRIED):
                    await (await sink.publish(batch(3)))

            async def is_delivered():
                sink.is_leader = True
                try:
                    async with sink:
                        await (await sink.publish(batch(2, 3, 4)))
                except RETRIED:
                    return False
                return True

            await eventually(is_delivered, RESUME_LIMIT_S)
            logging.getLogger(__name__).info(
                "%s: %.0f s", name, time.monotonic() - began
            )

        async with asyncio.timeout(None) as limit, asyncio.TaskGroup() as group:
            for name, sink in sinks.items():
                group.create_task(relay(name, sink))
            await frozen.wait()
            nodes[0].freeze()
            limit.reschedule(asyncio.get_running_loop().time() + RESUME_LIMIT_S)
            await frozen.wait()

        for name in sinks:
            assert await numbers(Streams(nodes[1].url), name, 4) == [1, 2, 3, 4]
