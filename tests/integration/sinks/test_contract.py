"""Every sink passes the contract tests, including the manual's custom sink."""

import fcntl
import json
import re
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

import aio_pika
import pytest

from cdc.testing.contract import Destination
from tests.relays.contract import SinkContract
from tests.services.broker_examples import broker_example

pytestmark = pytest.mark.postgres

GUIDE = Path(__file__).parents[3] / "docs" / "own-sink.md"
(EXAMPLE_SINK,) = re.findall(r"```python\n(.*?)```", GUIDE.read_text(), re.DOTALL)
EXAMPLE_TEST = broker_example("test_shop_sink")


@pytest.fixture
def postgres_dsn(postgres_servers):
    return postgres_servers["18"].dsn()


@asynccontextmanager
async def cut(proxy):
    await proxy.cut()
    yield
    await proxy.restore()


@pytest.mark.kafka
class TestKafka(SinkContract):
    @pytest.fixture
    async def destination(self, kafka_proxy, topics, topic):
        name = f"outbox.event.{topic}"
        await topics.create(name, partitions=3)

        async def received():
            records = await topics.read_to_end(name, 60.0)
            return [dict(record.headers)["id"].decode() for record in records]

        yield Destination(
            settings={"CDC_KAFKA__BOOTSTRAP_SERVERS": kafka_proxy.address},
            received=received,
            outage=partial(cut, kafka_proxy),
            too_large_bytes=2 << 20,
            aggregate_type=topic,
        )
        await topics.delete(name)


@pytest.mark.rabbitmq
class TestRabbitmq(SinkContract):
    @pytest.fixture(params=["quorum", "stream"])
    async def destination(self, request, rabbitmq, queues, topic, proxy):
        is_stream = request.param == "stream"
        # `cdc init` has to accept a stream that exists with its own retention.
        stream = {"x-queue-type": "stream", "x-max-age": "7D"}
        await queues.create(topic, arguments=stream if is_stream else None)
        url = rabbitmq.stream_url if is_stream else rabbitmq.url
        port = urlsplit(url).port
        way = await proxy("127.0.0.1", port)
        ids = []

        async def consume(message):
            ids.append(message.headers["id"])
            await message.ack()

        async def received():
            return list(ids)

        async with await aio_pika.connect(rabbitmq.url) as connection:
            channel = await connection.channel()
            await channel.set_qos(prefetch_count=1000)
            await (await channel.get_queue(topic)).consume(consume)
            yield Destination(
                settings={
                    "CDC_SINK": "rabbitmq",
                    "CDC_RABBITMQ__URL": url.replace(f":{port}", f":{way.port}"),
                    "CDC_RABBITMQ__EXCHANGE": topic,
                    "CDC_RABBITMQ__STREAM": str(is_stream),
                },
                received=received,
                outage=partial(cut, way),
                too_large_bytes=(1 if is_stream else 16) << 20,
            )


class TestJsonLines(SinkContract):
    @pytest.fixture
    def destination(self, tmp_path):
        path = tmp_path / "events.jsonl"
        path.touch()

        async def received():
            return [
                json.loads(line)["id"] for line in path.read_text().split("\n")[:-1]
            ]

        @asynccontextmanager
        async def outage():
            """Another writer replaces the file, so that the relay's writes are lost."""
            content = path.read_bytes()
            path.unlink()
            with path.open("wb", buffering=0) as file:
                fcntl.flock(file, fcntl.LOCK_EX)
                file.write(content)
                yield

        settings = {"CDC_SINK": "jsonl", "CDC_JSONL__PATH": str(path)}
        return Destination(settings=settings, received=received, outage=outage)


example = {}
exec(EXAMPLE_TEST, example)  # noqa: S102 - our own manual


class TestCustom(example["TestShopSink"]):
    @pytest.fixture(autouse=True)
    def _module(self, tmp_path):
        (tmp_path / "shop_sink.py").write_text(EXAMPLE_SINK)

    async def test_contract_detects_a_swallowed_error(
        self, deployment, destination, tmp_path
    ):
        careless = re.sub(r"raise SinkUnavailable.*", "pass", EXAMPLE_SINK)
        (tmp_path / "shop_sink.py").write_text(careless)

        with pytest.raises(AssertionError, match="acknowledged during an outage"):
            await self.test_outage_acknowledges_nothing_and_loses_nothing(
                deployment, destination
            )
