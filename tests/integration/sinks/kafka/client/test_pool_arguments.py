"""The connection pool takes every argument of an aiokafka client."""

import pytest

from cdc.sinks.kafka.client.connections import Connections

pytestmark = pytest.mark.kafka


async def test_argument_of_the_pool_is_not_passed_to_a_connection(kafka):
    connections = Connections(
        bootstrap_servers=kafka.bootstrap_servers,
        request_timeout_ms=30_000,
        metadata_max_age_ms=60_000,
    )
    try:
        await connections.bootstrap()

        assert await connections.ready(connections.responsive)
    finally:
        await connections.close()
