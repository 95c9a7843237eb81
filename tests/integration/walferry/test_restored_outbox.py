"""After a restore of outbox and inbox, the manual's steps bill each order once."""

import asyncio
import re
import shlex
from contextlib import closing
from datetime import UTC, datetime

import pytest
from redis import Redis

from tests.guides import first_consumer, section
from tests.relays.harness import Relay
from tests.servers.kafka import run_as_printed
from tests.servers.postgres import Source
from tests.servers.postgres_copies import base_backup
from tests.servers.redis import redis_server
from tests.services.broker_examples import broker_example
from tests.services.patterns import KafkaRelay, returns, running
from walferry import Inbox

pytestmark = [pytest.mark.postgres, pytest.mark.slow]

SECTION = section("docs/restoring-a-consumer.md", "If the outbox was restored too")
RECOVER, KAFKA_TO_END, REDIS_TO_END, REPLAY = (
    block.replace("\\\n", "").strip()
    for block in re.findall(r"(?s)```sh\n(.*?)```", SECTION)
)
PLACE = """
INSERT INTO outbox (aggregatetype, aggregateid, type, payload)
VALUES ('order', 'ada', 'OrderPlaced', jsonb_build_object('total', %s::int))
"""
BILLED = "SELECT array_agg(total ORDER BY number) FROM invoice"


@pytest.fixture
async def database(private_postgres):
    source = await Source(private_postgres(), "18", "pgoutput").__aenter__()
    await source.execute(Inbox.create_table())
    await source.execute("CREATE TABLE invoice (total int, number serial)")
    yield source
    await source.disconnect()


async def restore_and_follow_the_steps(relay, consumer, move_to_end):
    """The backup has the orders 0 to 3, and two invoices. It lacks 4 and 5."""

    async def place(database, *orders):
        for order in orders:
            await database.execute(PLACE, order)

    database, began = relay.source, datetime.now(UTC)
    await relay.succeeds("init", "--yes")
    async with relay.process(with_http=False):
        await place(database, 0, 1)
        async with consumer(database):
            await returns(database, BILLED, [0, 1])
        await place(database, 2, 3)
        backup = await asyncio.to_thread(base_backup, database.server)
        await place(database, 4, 5)
        async with consumer(database):
            await returns(database, BILLED, [0, 1, 2, 3, 4, 5])

    with closing(backup):
        await asyncio.to_thread(backup.start)
        relay = relay.on(backup)
        database = relay.source
        replay = REPLAY.replace("2027-01-31T12:00", f"{began:%Y-%m-%dT%H:%M}")

        await relay.succeeds(*shlex.split(RECOVER)[1:])
        await asyncio.to_thread(move_to_end)
        await relay.succeeds(*shlex.split(replay)[1:])

        async with relay.process(with_http=False), consumer(database):
            await place(database, 6)
            await returns(database, BILLED, [0, 1, 2, 3, 6])
        await database.disconnect()


@pytest.mark.kafka
async def test_on_kafka(database, local_kafka, topics, topic):
    def renamed(text):
        return text.replace("outbox.event", topic).replace("billing", topic)

    servers = local_kafka.bootstrap_servers
    await topics.create(f"{topic}.order")

    await restore_and_follow_the_steps(
        KafkaRelay(source=database, servers=servers, prefix=topic),
        lambda shop: running(renamed(first_consumer()), shop, KAFKA=servers),
        lambda: run_as_printed(local_kafka, renamed(KAFKA_TO_END)),
    )


@pytest.mark.redis
async def test_on_redis(database):
    program = broker_example("from_redis")

    def move_to_end():
        # The consumer received the undone orders again while its database was down.
        *_, (before_them, _), _, _ = client.xrange("outbox.event.order", count=6)
        client.xgroup_setid("outbox.event.order", "billing", before_them)
        client.xreadgroup("billing", "main", {"outbox.event.order": ">"})
        for command in REDIS_TO_END.splitlines():
            client.execute_command(*shlex.split(command)[3:])

    with redis_server() as server, Redis.from_url(server.url) as client:
        settings = {"CDC_SINK": "redis", "CDC_REDIS__URL": server.url}
        await restore_and_follow_the_steps(
            Relay(source=database, overrides=settings),
            lambda shop: running(program, shop, REDIS=server.url),
            move_to_end,
        )
