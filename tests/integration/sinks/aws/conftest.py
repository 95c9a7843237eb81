"""ElasticMQ and moto. No test here can reach AWS, or read a developer's credentials."""

import asyncio
import os
from contextlib import closing

import pytest

from cdc.demo.queues import create_queue, subscribe
from cdc.local import LocalSns, LocalSqs
from cdc.local.aws import aws_environment
from tests.servers.aws import QueueReader, SqsGateway


def pytest_asyncio_loop_factories(item):
    """The harness that runs relays as processes needs asyncio's own loop."""
    if item.path.stem in {"test_celery", "test_manual"}:
        return {"asyncio": asyncio.new_event_loop}
    return None


@pytest.fixture(scope="session")
def elasticmq():
    with LocalSqs() as server:
        yield server


@pytest.fixture(scope="session")
def moto():
    with LocalSns() as server:
        yield server


@pytest.fixture(autouse=True)
def environment(monkeypatch, elasticmq, tmp_path):
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    variables = aws_environment(elasticmq.url) | {
        "AWS_CONFIG_FILE": str(tmp_path / "config"),
        "AWS_SHARED_CREDENTIALS_FILE": str(tmp_path / "credentials"),
        "BOTO_CONFIG": str(tmp_path / "boto"),
        "no_proxy": "127.0.0.1",
    }
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    return variables


@pytest.fixture
async def gateway(elasticmq):
    async with SqsGateway(elasticmq.url).listening() as gateway:
        yield gateway


@pytest.fixture
def new_queue(elasticmq):
    with closing(elasticmq.client("sqs")) as client:
        yield lambda name: QueueReader(client, create_queue(client, name))


@pytest.fixture
def queue(new_queue, topic):
    return new_queue(f"{topic}.fifo")


@pytest.fixture
def new_subscription(moto):
    """Create an SNS topic with one queue; return the topic's ARN and a reader."""
    with closing(moto.client("sns")) as sns, closing(moto.client("sqs")) as sqs:

        def make(name, **attributes):
            url = create_queue(sqs, name)
            return subscribe(sns, sqs, url, **attributes), QueueReader(sqs, url)

        yield make
