"""SQS and SNS pass the contract tests."""

from contextlib import asynccontextmanager

import pytest

from cdc.testing.contract import Destination
from tests.relays.contract import SinkContract

pytestmark = [pytest.mark.postgres, pytest.mark.aws]


@pytest.fixture
def postgres_dsn(postgres_servers):
    return postgres_servers["18"].dsn()


def behind(proxy, reader, too_large_bytes, **settings):
    @asynccontextmanager
    async def outage():
        await proxy.cut()
        yield
        await proxy.restore()

    return Destination(
        settings={"AWS_ENDPOINT_URL": f"http://{proxy.address}", **settings},
        received=reader.ids,
        outage=outage,
        too_large_bytes=too_large_bytes,
    )


class TestSqs(SinkContract):
    @pytest.fixture
    async def destination(self, gateway, proxy, queue):
        way = await proxy("127.0.0.1", gateway.port)
        return behind(way, queue, 1 << 20, CDC_SINK="sqs", CDC_SQS__QUEUE=queue.name)


@pytest.mark.slow
class TestSns(SinkContract):
    @pytest.fixture
    async def destination(self, moto, proxy, new_subscription, topic):
        arn, reader = new_subscription(f"{topic}.fifo")
        way = await proxy("127.0.0.1", moto.port)
        return behind(way, reader, 300_000, CDC_SINK="sns", CDC_SNS__TOPIC=arn)
