"""The manual's steps for more Kafka partitions and for a second RabbitMQ service."""

import asyncio
import re

import pytest

from tests.guides import first_consumer, section
from tests.relays.harness import Relay
from tests.servers.kafka import run_as_printed
from tests.services.broker_examples import broker_example
from tests.services.patterns import returns, running
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

KEYS = 30
INVOICE = "CREATE TABLE invoice (total int, number serial)"
BILLED = "SELECT array_agg(total ORDER BY number) FROM invoice"
COUNT = "SELECT count(*) FROM invoice"
PLACE = f"""
INSERT INTO outbox (aggregatetype, aggregateid, type, payload)
SELECT 'order', n %% {KEYS}, 'OrderPlaced', jsonb_build_object('total', n)
FROM generate_series(%s::int, %s::int) AS n
"""


async def place(database, orders):
    """Commit one event for each number, which is also the order's total."""
    await database.execute(PLACE, orders[0], orders[-1])


class Group:
    """Runs the commands of "Adding partitions" for a test's topic and group."""

    def __init__(self, kafka, name):
        steps = section("docs/kafka.md", "Adding partitions")
        steps = re.sub(r"outbox\.event\.order|billing", name, steps)
        (self._alter,) = re.findall(r"kafka-\S+\.sh .*", steps)
        (self._check,) = re.findall(r"(?m)^ +cdc (consumers .*)", steps)
        self.setting = dict(re.findall(r"(?m)^ +(CDC_\w+)=(.*)", steps))
        self._kafka = kafka

    async def add_partitions(self):
        await asyncio.to_thread(run_as_printed, self._kafka, self._alter)

    async def has_no_lag(self, relay):
        code, *_ = await relay.cdc(*self._check.split())
        return code == 0


@pytest.mark.kafka
@pytest.mark.slow
@pytest.mark.timeout(400)
async def test_added_kafka_partitions_keep_each_keys_order(
    database, local_kafka, topics, topic
):
    servers, group = local_kafka.bootstrap_servers, Group(local_kafka, topic)
    settings = {
        "CDC_KAFKA__BOOTSTRAP_SERVERS": servers,
        "CDC_KAFKA__STATE_TOPIC": f"{topic}.positions",
        "CDC_OUTBOX__TOPIC": topic,
    }
    relay = Relay(source=database, overrides=settings)
    program = re.sub(r"outbox\.event\.order|billing", topic, first_consumer())
    await database.execute(INVOICE)
    await topics.create(topic, partitions=2)
    await relay.succeeds("init", "--yes")

    async with relay.process() as process:
        await place(database, range(150))
        await topics.read(topic, 150, 60)
        await group.add_partitions()
        await place(database, range(150, 300))
        await topics.read(topic, 300, 60)
        assert await process.stop(60) == 0
    await place(database, range(300, 600))  # the application keeps writing
    assert not await group.has_no_lag(relay)
    async with running(program, database, KAFKA=servers):
        await eventually(lambda: group.has_no_lag(relay), 120)
        assert await database.value(COUNT) == 300
        async with relay.process(**group.setting):
            await returns(database, COUNT, 600)

    billed = await database.value(BILLED)
    for key in range(KEYS):
        assert [n for n in billed if n % KEYS == key] == list(range(key, 600, KEYS))
    records = await topics.read_to_end(topic)
    assert len(records) == 600
    assert len({record.partition for record in records}) > 2


@pytest.mark.rabbitmq
async def test_second_rabbitmq_service_gets_new_events_and_then_replayed_ones(
    database, rabbitmq, topic
):
    settings = {"CDC_RABBITMQ__URL": rabbitmq.url, "CDC_RABBITMQ__EXCHANGE": topic}
    relay = Relay(source=database, overrides={"CDC_SINK": "rabbitmq", **settings})
    steps = section("docs/rabbitmq.md", "A second service")
    steps = steps.replace("shipping", f"{topic}-shipping").replace("TIME", "1h")
    add_queue, replay = (one.split() for one in re.findall(r"`cdc (.*?)`", steps))
    program = broker_example("from_rabbitmq")
    billing = program.replace('"orders"', f'"{topic}"')
    shipping = program.replace('"orders"', f'"{topic}-shipping"')
    shipping = shipping.replace("billing", "shipping").replace("invoice", "parcel")
    shipped = BILLED.replace("invoice", "parcel")
    await database.execute(f"{INVOICE}; {INVOICE.replace('invoice', 'parcel')}")
    await relay.succeeds("init", "--queue", topic, "--single-active-consumer")

    async with relay.process(), running(billing, database, RABBITMQ=rabbitmq.url):
        await place(database, range(2))
        await returns(database, BILLED, [0, 1])

        await relay.succeeds(*add_queue)
        await place(database, range(2, 4))
        async with running(shipping, database, RABBITMQ=rabbitmq.url):
            await returns(database, shipped, [2, 3])
            await relay.succeeds(*replay)
            await place(database, [4])  # behind the replay in both queues

            await returns(database, shipped, [2, 3, 0, 1, 4])
            await returns(database, BILLED, [0, 1, 2, 3, 4])
