"""Every documented consumer is safe to copy.

The programs come from the manual and ``examples/``. Only their names change, and they
park an event after two attempts instead of five, which would take 15 s.
"""

import asyncio
import os
import re
import shlex
import signal
import sys
from collections.abc import Awaitable, Callable
from contextlib import closing
from dataclasses import dataclass

import pytest
from aio_pika import Message, connect
from aiokafka import AIOKafkaProducer
from redis.asyncio import Redis

from cdc.local import LocalSqs
from cdc.local.aws import aws_environment
from docs.lists import ROOT
from tests.guides import concurrent_consumer, first_consumer
from tests.relays.harness import Relay
from tests.servers.redis import redis_server
from tests.services.broker_examples import broker_example
from tests.services.example_consumers import EXAMPLES, place
from tests.services.transactions import uri
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

KEYS = 2
PATIENCE_S = 90

# The manual's handlers give only a total, so that is the order's number. An insert
# takes a varying time, which lets a second instance overtake the first.
TABLES = """
CREATE TABLE invoice (total int, order_id text, billed_at timestamptz);
CREATE TABLE outage ();
CREATE FUNCTION call_dependency() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    ASSERT NOT EXISTS (TABLE outage), 'the dependency is down';
    PERFORM pg_sleep(random() * 0.03);
    NEW.billed_at := clock_timestamp();
    RETURN NEW;
END $$;
CREATE TRIGGER call_dependency BEFORE INSERT ON invoice
FOR EACH ROW EXECUTE FUNCTION call_dependency();
"""
DISCONNECT_CONSUMERS = """
SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity
WHERE datname = current_database() AND backend_type = 'client backend'
    AND application_name = '' AND pid <> pg_backend_pid()
"""
IS_STRAY = "coalesce(value, 'test') = 'test'"
# Follows a program's imports, which take most of its start.
STARTED = "import os; os.mkdir(str(os.getpid()))"

# What Lambda's SQS trigger does. Without messages, it stands in for the schedule.
INVOKE_LAMBDA = """
import boto3, traceback

sqs = boto3.client("sqs")
url = sqs.get_queue_url(QueueName="orders.fifo")["QueueUrl"]
while True:
    messages = sqs.receive_message(
        QueueUrl=url,
        MessageAttributeNames=["All"],
        MaxNumberOfMessages=10,
        WaitTimeSeconds=1,
    ).get("Messages", [])
    records = [
        {
            "eventSource": "aws:sqs",
            "messageId": message["MessageId"],
            "body": message["Body"],
            "messageAttributes": {
                name: {"dataType": "String", "stringValue": value["StringValue"]}
                for name, value in message.get("MessageAttributes", {}).items()
            },
        }
        for message in messages
    ]
    try:
        handler({"Records": records} if records else {"source": "aws.events"}, None)
        for message in messages:
            sqs.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])
    except Exception:
        traceback.print_exc()
"""


PROGRAMS = {
    "kafka": first_consumer,
    "threads": concurrent_consumer,
    "faststream_kafka": lambda: EXAMPLES["with_faststream_kafka"],
    "aio_pika": lambda: EXAMPLES["with_aio_pika"],
    "faststream_rabbitmq": lambda: EXAMPLES["with_faststream_rabbitmq"],
    "rabbitmq": lambda: broker_example("from_rabbitmq"),
    "redis": lambda: broker_example("from_redis"),
    "sqs": lambda: broker_example("from_sqs"),
    "lambda": lambda: broker_example("on_lambda") + INVOKE_LAMBDA,
}


@dataclass
class Broker:
    """A broker that the relay is set up for."""

    relay: Relay
    environment: dict[str, str]
    send_stray: Callable[[], Awaitable[object]]


class Service:
    """The instances of one consumer, which nothing restarts."""

    def __init__(self, program, name, broker, folder):
        program = re.sub(r"(?m)^from walferry import .*", rf"\g<0>; {STARTED}", program)
        program = program.replace('Inbox("billing")', 'Inbox("billing", attempts=2)')
        program = program.replace('"billing", park_', '"billing", attempts=2, park_')
        program = program.replace('"billing"', f'"{name}"')
        for default in ("outbox.event.order", "orders"):
            program = program.replace(f'"{default}', f'"{name}')
        self.program, self.broker, self.shop = program, broker, broker.relay.source
        self.folder, self.running, self.stopping, self.placed = folder, [], [], 0

    async def start_instance(self):
        scheme = "postgresql+asyncpg" if "sqlalchemy" in self.program else "postgresql"
        database = {"DATABASE_URL": uri(self.shop.dsn, scheme)}
        inherited = {k: v for k, v in os.environ.items() if not k.startswith("AWS_")}
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-c", self.program),
            env=inherited | self.broker.environment | database,
            cwd=self.folder,
        )
        self.running.append(process)

    def have_started(self):
        return all((self.folder / str(one.pid)).exists() for one in self.running)

    async def until(self, condition, what):
        def check():
            if any(process.returncode is not None for process in self.running):
                pytest.fail(f"an instance has exited before {what}")
            return condition()

        await eventually(check, PATIENCE_S, what=what)

    async def place(self, count):
        numbers = range(self.placed, self.placed + count)
        orders = ({"id": str(n), "total": n, "key": n // 10 % KEYS} for n in numbers)
        await place(self.shop, *orders)
        self.placed += count

    async def has_billed(self, count):
        query = "SELECT count(*) >= %s FROM invoice"
        await self.until(lambda: self.shop.value(query, count), f"{count} are billed")

    async def has_parked(self, condition):
        query = f"SELECT count(*) FROM walferry_inbox_failed WHERE {condition}"
        await self.until(lambda: self.shop.value(query), f"one is parked: {condition}")

    async def lose_dependency(self):
        await self.shop.execute("INSERT INTO outage DEFAULT VALUES")
        await self.place(20)
        await self.has_parked(f"is_parked AND NOT {IS_STRAY}")
        await self.shop.execute("DELETE FROM outage")
        await self.has_billed(self.placed)

    async def replace_oldest_instance(self):
        """Stop it in the middle of a backlog, and start another."""
        await self.until(self.have_started, "both instances have started")
        before = self.placed
        await self.place(40)
        await self.has_billed(before + 1)
        await self.place(10)  # an idle instance could take these
        await self.has_billed(before + 10)
        self.stopping.append(self.running.pop(0))
        self.stopping[-1].terminate()
        await self.start_instance()
        await self.has_billed(self.placed)

    async def close(self):
        for process in self.running + self.stopping:
            if process.returncode is None:
                process.kill()
            await process.wait()


@pytest.fixture
def service_on(consumer, topic, tmp_path):
    return lambda broker: Service(PROGRAMS[consumer](), topic, broker, tmp_path)


async def assert_safe_to_copy(service):
    broker, shop = service.broker, service.shop
    await shop.execute(TABLES)
    try:
        await service.start_instance()
        await service.start_instance()
        async with broker.relay.process():
            await broker.send_stray()
            await service.has_parked(IS_STRAY)
            await service.lose_dependency()
            await service.replace_oldest_instance()
            await service.replace_oldest_instance()
            await shop.execute(DISCONNECT_CONSUMERS)
            await service.place(20)
            await service.has_billed(service.placed)
        for process in service.stopping:
            code = await asyncio.wait_for(process.wait(), PATIENCE_S)
            assert code in {0, -signal.SIGTERM}
    finally:
        await service.close()

    rows = await shop.fetch("SELECT total FROM invoice ORDER BY billed_at")
    for key in range(KEYS):
        billed = [row["total"] for row in rows if row["total"] // 10 % KEYS == key]
        assert billed == [n for n in range(service.placed) if n // 10 % KEYS == key]
    strays = f"SELECT count(*) FROM walferry_inbox_failed WHERE {IS_STRAY}"
    assert await shop.value(strays) == 1


def slow(consumer):
    return pytest.param(consumer, marks=pytest.mark.slow)


@pytest.mark.kafka
@pytest.mark.parametrize(
    "consumer", [slow("kafka"), slow("threads"), slow("faststream_kafka")]
)
async def test_kafka(service_on, database, kafka, topics, topic):
    servers = kafka.bootstrap_servers
    settings = {"CDC_KAFKA__BOOTSTRAP_SERVERS": servers, "CDC_OUTBOX__TOPIC": topic}
    relay = Relay(source=database, overrides=settings)
    await topics.create(topic, partitions=2)
    await relay.succeeds("init")

    async def send_stray():
        async with AIOKafkaProducer(bootstrap_servers=servers) as producer:
            await producer.send_and_wait(topic, b"test", key=b"0")

    broker = Broker(relay, {"KAFKA": servers}, send_stray)
    await assert_safe_to_copy(service_on(broker))


@pytest.mark.rabbitmq
@pytest.mark.parametrize(
    "consumer", ["rabbitmq", slow("aio_pika"), "faststream_rabbitmq"]
)
async def test_rabbitmq(service_on, consumer, database, rabbitmq, topic):
    settings = {"CDC_RABBITMQ__URL": rabbitmq.url, "CDC_RABBITMQ__EXCHANGE": topic}
    relay = Relay(source=database, overrides={"CDC_SINK": "rabbitmq", **settings})
    page = (ROOT / "docs" / "rabbitmq.md").read_text("utf-8")
    page = page.partition("### A second service")[0]
    instructions = page if consumer == "rabbitmq" else PROGRAMS[consumer]()
    (command,) = re.findall(r"cdc (init --queue [a-z]+)", instructions)
    await relay.succeeds(*shlex.split(re.sub("billing|orders", topic, command)))

    async with await connect(rabbitmq.url) as connection:
        channel = await connection.channel()

        async def send_stray():
            stray = Message(b"test", content_type="application/json")
            await channel.default_exchange.publish(stray, routing_key=topic)

        broker = Broker(relay, {"RABBITMQ": rabbitmq.url}, send_stray)
        await assert_safe_to_copy(service_on(broker))


@pytest.mark.redis
@pytest.mark.parametrize("consumer", ["redis"])
async def test_redis(service_on, database, topic):
    with redis_server() as server:
        settings = {"CDC_REDIS__URL": server.url, "CDC_OUTBOX__TOPIC": topic}
        relay = Relay(source=database, overrides={"CDC_SINK": "redis", **settings})
        await relay.succeeds("init")

        async def send_stray():
            async with Redis.from_url(server.url) as client:
                await client.xadd(topic, {"hello": "test"})

        broker = Broker(relay, {"REDIS": server.url}, send_stray)
        await assert_safe_to_copy(service_on(broker))


@pytest.fixture(scope="module")
def elasticmq():
    with LocalSqs() as server:
        yield server


@pytest.mark.aws
@pytest.mark.parametrize("consumer", ["sqs", slow("lambda")])
async def test_sqs(service_on, database, elasticmq, topic):
    name = f"{topic}.fifo"
    aws = aws_environment(elasticmq.url) | {
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "no_proxy": "127.0.0.1",
    }
    settings = {"CDC_SINK": "sqs", "CDC_SQS__QUEUE": name}
    relay = Relay(source=database, overrides=aws | settings)
    await relay.succeeds("init", "--queue", name)

    with closing(elasticmq.client("sqs")) as sqs:
        queue = {"QueueUrl": sqs.get_queue_url(QueueName=name)["QueueUrl"]}
        # It expires while an event fails, and the other instance gets the same batch.
        sqs.set_queue_attributes(**queue, Attributes={"VisibilityTimeout": "1"})

        async def send_stray():
            ids = {"MessageGroupId": "0", "MessageDeduplicationId": "stray"}
            sqs.send_message(**queue, **ids, MessageBody="test")

        await assert_safe_to_copy(service_on(Broker(relay, aws, send_stray)))
