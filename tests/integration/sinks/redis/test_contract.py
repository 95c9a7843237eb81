"""The Redis sink passes the contract tests, on each server."""

from contextlib import asynccontextmanager

import pytest
from redis.asyncio import Redis

from cdc.testing.contract import Destination
from tests.relays.contract import SinkContract
from tests.servers.redis import redis_server

pytestmark = [pytest.mark.postgres, pytest.mark.redis]


@pytest.fixture
def postgres_dsn(postgres_servers):
    return postgres_servers["18"].dsn()


class TestRedis(SinkContract):
    @pytest.fixture(
        params=[
            "redis",
            pytest.param("valkey", marks=pytest.mark.slow),
            pytest.param("debian", marks=pytest.mark.slow),
        ]
    )
    def server(self, request):
        with redis_server(request.param) as started:
            yield started

    @pytest.fixture
    async def destination(self, server, proxy):
        way = await proxy("127.0.0.1", server.port)

        @asynccontextmanager
        async def outage():
            await way.cut()
            yield
            await way.restore()

        async with Redis.from_url(server.url, decode_responses=True) as client:

            async def received():
                entries = await client.xrange("outbox.event.order")
                return [fields["id"] for _, fields in entries]

            url = f"redis://127.0.0.1:{way.port}"
            yield Destination(
                settings={"CDC_SINK": "redis", "CDC_REDIS__URL": url},
                received=received,
                outage=outage,
                too_large_bytes=16 << 20,
            )
