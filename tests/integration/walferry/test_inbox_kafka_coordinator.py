"""A group's coordinator moves while confluent-kafka asks for its committed offsets."""

import asyncio

import pytest
from confluent_kafka import KafkaError, KafkaException

from tests.integration.walferry.test_inbox_run import shop  # noqa: F401 - a fixture
from tests.servers.kafka_gateway import Gateway
from tests.services.kafka_consumers import subscribed
from tests.waiting import eventually

# ruff: noqa: F811 - the fixture
pytestmark = [pytest.mark.postgres, pytest.mark.kafka]
OFFSET_FETCH = 9


class FormerCoordinator(Gateway):
    """Refuses the first request for the group's offsets."""

    def __init__(self, broker, group):
        super().__init__(broker)
        self._group = group.encode()

    async def respond(self, request):
        if request.api != OFFSET_FETCH or self.requests[OFFSET_FETCH] > 1:
            return await request.forward()
        assert request.version >= 8, "earlier versions have another response"
        no_tags, no_throttle, one_group, no_topics = b"\0", bytes(4), b"\2", b"\1"
        name = bytes([len(self._group) + 1]) + self._group
        group = name + no_topics + KafkaError.NOT_COORDINATOR.to_bytes(2) + no_tags
        return no_tags + no_throttle + one_group + group + no_tags


@pytest.mark.parametrize("shop", ["confluent-kafka"], indirect=True)
async def test_run_raises_and_a_new_consumer_applies_the_events(shop, topics):
    await topics.create(shop.topic, partitions=1)
    await shop.send("a1", "a2")

    async with FormerCoordinator(shop.servers, shop.topic) as gateway:
        consumer = subscribed(shop.client, gateway.address, shop.topic)
        try:
            with pytest.raises(KafkaException, match="restart") as raised:
                async with shop.running(consumer=consumer) as task:
                    await eventually(task.done, 60)
        finally:
            await asyncio.to_thread(consumer.close)

    assert raised.value.args[0].code() == KafkaError.NOT_COORDINATOR
    assert shop.inbox.status().state == "stopped"
    async with shop.running():
        await shop.applies("a1", "a2")
