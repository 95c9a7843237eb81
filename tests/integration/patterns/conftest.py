"""Fixtures for services that have an outbox, a relay to Kafka and an inbox."""

import pytest

from tests.services.patterns import KafkaRelay
from walferry import Inbox


@pytest.fixture
def service(source_of, kafka, topics, topic):
    """A factory for a service's database and relay: ``await service("order")``."""

    async def make(*aggregates, **settings):
        source = await source_of()
        await source.execute(Inbox.create_table())
        for aggregate in aggregates:
            await topics.create(f"{topic}.{aggregate}", partitions=3)
        relay = KafkaRelay(
            source=source,
            servers=kafka.bootstrap_servers,
            prefix=topic,
            overrides=settings,
        )
        await relay.succeeds("init", "--yes")
        return relay

    return make
