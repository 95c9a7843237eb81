"""The NATS sink passes the contract tests."""

from contextlib import asynccontextmanager
from functools import partial

import pytest

from cdc.testing.contract import Destination
from tests.relays.contract import SinkContract
from tests.relays.nats import stored_ids

pytestmark = [pytest.mark.postgres, pytest.mark.nats]


@pytest.fixture
def postgres_dsn(postgres_servers):
    return postgres_servers["18"].dsn()


class TestNats(SinkContract):
    @pytest.fixture(params=["one", pytest.param("three", marks=pytest.mark.slow)])
    def server(self, request, private_nats):
        if request.param == "one":
            return private_nats()
        return request.getfixturevalue("nats_cluster").nodes[0]

    @pytest.fixture
    async def destination(self, server, proxy):
        way = await proxy("127.0.0.1", server.port)

        @asynccontextmanager
        async def outage():
            await way.cut()
            yield
            await way.restore()

        return Destination(
            settings={"CDC_SINK": "nats", "CDC_NATS__URL": f"nats://{way.address}"},
            received=partial(stored_ids, server.url),
            outage=outage,
            too_large_bytes=2 << 20,
        )
