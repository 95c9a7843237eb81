"""The suite of ordinary operation: what most teams meet within a year."""

import contextlib

import pytest

from tests.ordinary.consumers import HttpConsumer, KafkaConsumer

pytest.register_assert_rewrite("tests.ordinary.shop")
from tests.ordinary.shop import Shop  # noqa: E402


@pytest.fixture
def consumer(request, topic):
    """Kafka, unless the test parametrizes this fixture with ``http``."""
    if getattr(request, "param", "kafka") == "http":
        return HttpConsumer(topic)
    return KafkaConsumer(request.getfixturevalue("kafka").bootstrap_servers, topic)


@pytest.fixture
async def open_shop(tmp_path):
    """A factory for running shops. Other keywords than ``Shop``'s are settings."""
    async with contextlib.AsyncExitStack() as stack:

        async def make(consumer, *schema, version="18", speedup=6, **settings):
            shop = Shop(
                consumer, tmp_path, version=version, speedup=speedup, settings=settings
            )
            await stack.enter_async_context(shop)
            await shop.open(*schema)
            return shop

        yield make
