"""The manual's steps for replacing and for restoring a consumer give exact results."""

import asyncio
import re
import shlex
from datetime import UTC, datetime

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from redis import Redis

from tests.guides import first_consumer, section
from tests.servers.kafka import run_as_printed
from tests.servers.redis import redis_server
from tests.services.broker_examples import broker_example
from tests.services.patterns import returns, running

pytestmark = pytest.mark.postgres

STREAM = "outbox.event.order"
INVOICE = "CREATE TABLE invoice (total int, number serial)"
BILLED = "SELECT array_agg(total ORDER BY number) FROM invoice"
# The backup has the first two orders.
RESTORE = """
DELETE FROM invoice WHERE total >= 2;
DELETE FROM walferry_inbox WHERE event_id >= 'order-2'
"""
KAFKA_REWIND, REDIS_REWIND = re.findall(
    r"(?s)```sh\n(.*?)```",
    section("docs/restoring-a-consumer.md", "Without a bookmark"),
)
HOUR_MS = 3_600_000
NOW_MS = int(datetime.now(UTC).timestamp() * 1000)


def placed_at_ms(order):
    return NOW_MS + (order - 10) * HOUR_MS


def redis_entry(order):
    fields = {"cdc.key": "ada", "cdc.payload": f'{{"total": {order}}}'}
    return fields | {"id": f"order-{order}", "type": "OrderPlaced"}


@pytest.fixture
async def shop(database, local_kafka, topics, topic):
    """Sends orders to Kafka, and runs the manual's consumer under this test's names."""
    await database.execute(INVOICE)
    await topics.create(topic)

    class Shop:
        async def place(self, *orders):
            servers = local_kafka.bootstrap_servers
            async with AIOKafkaProducer(bootstrap_servers=servers) as producer:
                for order in orders:
                    await producer.send_and_wait(
                        topic,
                        b'{"total": %d}' % order,
                        key=b"ada",
                        headers=[("id", b"order-%d" % order), ("type", b"OrderPlaced")],
                        timestamp_ms=placed_at_ms(order),
                    )

        def renamed(self, text):
            return text.replace(STREAM, topic).replace("billing", topic)

        def running(self, program):
            program = self.renamed(program)
            return running(program, database, KAFKA=local_kafka.bootstrap_servers)

    return Shop()


@pytest.mark.kafka
@pytest.mark.parametrize("has_ids", [False, True], ids=["no_ids", "ids"])
async def test_replaced_consumer_bills_no_order_again(
    shop, database, local_kafka, topic, has_ids
):
    await shop.place(0, 1, 2)
    await database.execute("INSERT INTO invoice VALUES (0), (1)")
    old = AIOKafkaConsumer(
        bootstrap_servers=local_kafka.bootstrap_servers,
        group_id=topic,
        enable_auto_commit=False,
    )
    async with old:
        old.assign([TopicPartition(topic, 0)])
        await old.commit({TopicPartition(topic, 0): 2})
    if has_ids:
        await database.execute(
            "CREATE TABLE inbox (event_id) AS VALUES ('order-0'), ('order-1')"
        )
        async with shop.running(first_consumer(ending_with="inbox.take(")) as process:
            await asyncio.wait_for(process.wait(), 60)
        await shop.place(0, 1)  # as a replay does

    await shop.place(3)
    async with shop.running(first_consumer()):
        await returns(database, BILLED, [0, 1, 2, 3])


@pytest.mark.redis
async def test_replaced_redis_consumer_hands_over_its_pending_entries(database):
    await database.execute(INVOICE)
    program = broker_example("from_redis")
    steps = section("docs/inbox.md", "Replacing your own consumer")
    (pending,) = re.findall(r"`(XPENDING .*?)`", steps)
    orders = list(range(150))  # XAUTOCLAIM takes 100 by default

    with redis_server() as server, Redis.from_url(server.url) as client:
        entries = [client.xadd(STREAM, redis_entry(order)) for order in orders]
        # The old consumer has read 140 entries, applied three, and acknowledged one.
        client.xgroup_create(STREAM, "billing", 0)
        client.xreadgroup("billing", "worker-1", {STREAM: ">"}, count=140)
        client.xack(STREAM, "billing", entries[0])
        await database.execute("INSERT INTO invoice VALUES (0), (1), (2)")
        await database.execute(
            "CREATE TABLE inbox (event_id) AS VALUES ('order-0'), ('order-1')"
        )

        copying = first_consumer(ending_with="inbox.take(")
        async with running(copying, database, KAFKA="unused") as process:
            await asyncio.wait_for(process.wait(), 60)
        assert client.execute_command(*pending.split())["pending"] == 139
        client.xack(STREAM, "billing", entries[2])  # applied, but its id is unknown
        for command in re.findall(r"(?m)^redis-cli .*", steps):
            client.execute_command(*shlex.split(command)[3:], parse_justid=True)

        async with running(program, database, REDIS=server.url):
            await returns(database, BILLED, orders)
        assert client.execute_command(*pending.split())["pending"] == 0


@pytest.mark.kafka
async def test_rewound_kafka_consumer_applies_lost_events_first(
    shop, database, local_kafka
):
    await shop.place(0, 1, 2, 3)
    async with shop.running(first_consumer()):
        await returns(database, BILLED, [0, 1, 2, 3])
    await database.execute(RESTORE)
    await shop.place(4, 5)

    time = datetime.fromtimestamp(placed_at_ms(1) // 1000, UTC)
    command = KAFKA_REWIND.replace("2027-01-31T12:00:00", f"{time:%Y-%m-%dT%H:%M:%S}")
    command = shop.renamed(command).replace("\\\n", "")
    await asyncio.to_thread(run_as_printed, local_kafka, command)

    async with shop.running(first_consumer()):
        await returns(database, BILLED, [0, 1, 2, 3, 4, 5])


async def test_rewound_redis_consumer_applies_lost_events_first(database):
    await database.execute(INVOICE)
    program = broker_example("from_redis")

    def place(*orders):
        for order in orders:
            client.xadd(STREAM, redis_entry(order), id=f"{placed_at_ms(order)}-0")

    with redis_server() as server, Redis.from_url(server.url) as client:
        place(0, 1, 2, 3)
        async with running(program, database, REDIS=server.url):
            await returns(database, BILLED, [0, 1, 2, 3])
        await database.execute(RESTORE)
        place(4, 5)
        # The consumer received this one while its database was down.
        client.xreadgroup("billing", "main", {STREAM: ">"}, count=1)

        commands = REDIS_REWIND.replace("1801396800000", str(placed_at_ms(0)))
        for command in commands.splitlines():
            client.execute_command(*shlex.split(command)[3:])

        async with running(program, database, REDIS=server.url):
            await returns(database, BILLED, [0, 1, 2, 3, 4, 5])
