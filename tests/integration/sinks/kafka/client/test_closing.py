"""A relay stops by cancelling its tasks, so closing a client must not swallow that."""

import asyncio
from itertools import count

import pytest

from cdc.sinks.kafka.client.cluster import KafkaClient
from tests.integration.sinks.kafka.events import options

pytestmark = pytest.mark.kafka


async def test_cancellation_at_any_step_of_closing_is_raised(kafka):
    for steps in count(1):
        client = KafkaClient(options(kafka.bootstrap_servers))
        await client.start()
        await client.known_brokers()
        transports = client.connections.transports()
        closing = asyncio.create_task(client.discard())
        for _ in range(steps):
            await asyncio.sleep(0)

        if not closing.cancel():
            break
        with pytest.raises(asyncio.CancelledError):
            await closing
        assert {one.is_closing() for one in transports} == {True}

    assert steps > 1
