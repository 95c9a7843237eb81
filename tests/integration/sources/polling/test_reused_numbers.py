"""Event numbers that are used again on a running server belong to new events.

Redis and a RabbitMQ stream drop an event whose number they have seen. A restore takes
the relay's position back with the database, so only the broker remembers the numbers.
"""

import asyncio
import json
from dataclasses import dataclass

import pytest
from redis.asyncio import Redis

from tests.integration.sources.polling.relays import insert
from tests.relays.harness import Relay
from tests.servers.postgres import connect
from tests.servers.postgres_copies import dump, restore
from tests.servers.rabbitmq import Streams
from tests.servers.redis import redis_server
from tests.waiting import eventually

pytestmark = [pytest.mark.postgres, pytest.mark.redis, pytest.mark.rabbitmq]

PUBLISHED = "walferry_events_published_total"
END_OTHER_SESSIONS = """
SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity
 WHERE datname = current_database() AND pid <> pg_backend_pid()
"""


@dataclass(kw_only=True)
class Shop(Relay):
    """A polling relay, and ``ids()``, which reads the event ids in its broker."""

    ids: object

    async def commit(self, count):
        return await insert(await self.source.open(), count)

    async def publish(self, count):
        """Commit events, and run the relay until it has passed them on."""
        ids = await self.commit(count)
        async with self.process() as relay:
            await relay.streaming()
            await relay.shows(PUBLISHED, count)
            assert await relay.stop() == 0
        return ids

    async def has(self, event):
        async def has_arrived():
            return event in await self.ids()

        await eventually(has_arrived, 30, what=f"event {event} in the broker")

    async def position(self):
        return await self.source.value("SELECT position FROM walferry_position")

    async def administer(self, *statements):
        await self.source.disconnect()
        async with await connect(self.source.server.dsn()) as admin:
            for statement in statements:
                await admin.execute(statement.format(shop=self.source.database))

    async def back_up(self):
        await self.administer("CREATE DATABASE backup TEMPLATE {shop}")

    async def restore_backup(self):
        await self.administer(
            "DROP DATABASE {shop} (FORCE)", "CREATE DATABASE {shop} TEMPLATE backup"
        )


@pytest.fixture
async def redis():
    with redis_server("debian") as server:
        async with Redis.from_url(server.url, decode_responses=True) as client:

            async def ids():
                entries = await client.xrange("outbox.event.order")
                return [fields["id"] for _, fields in entries]

            yield {"CDC_SINK": "redis", "CDC_REDIS__URL": server.url}, ids


@pytest.fixture
def stream(rabbitmq, topic):
    async def ids():
        messages = await Streams(rabbitmq.url).read_to_end(topic, 30)
        return [one.properties.message_id for one in messages]

    settings = {
        "CDC_SINK": "rabbitmq",
        "CDC_RABBITMQ__URL": rabbitmq.stream_url,
        "CDC_RABBITMQ__EXCHANGE": topic,
        "CDC_RABBITMQ__STREAM": "true",
    }
    return settings, ids


@pytest.fixture(params=["redis", "stream"])
async def shop(request, redis, stream, private_postgres, source_of):
    settings, ids = {"redis": redis, "stream": stream}[request.param]
    source = await source_of(server=private_postgres())
    shop = Shop(source=source, overrides=settings | {"CDC_SOURCE": "polling"}, ids=ids)
    await shop.succeeds("init", "--yes")
    return shop


async def test_new_events_arrive_after_each_restore_from_a_template(shop):
    expected = await shop.publish(3)
    await shop.back_up()
    expected += await shop.publish(9)

    for count in (5, 2):
        await shop.restore_backup()
        expected += await shop.publish(count)
        expected += await shop.publish(1)  # after a restart of the relay

        assert await shop.ids() == expected


async def test_backup_may_be_older_than_the_relay(shop):
    await shop.succeeds("destroy", "--yes")
    await shop.back_up()
    await shop.succeeds("init", "--yes")
    expected = await shop.publish(5)

    await shop.restore_backup()
    await shop.succeeds("init", "--yes")
    expected += await shop.publish(2)

    assert await shop.ids() == expected


async def test_new_events_arrive_after_the_schema_is_reset(shop):
    expected = await shop.publish(5)

    await shop.source.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
    await shop.succeeds("init", "--yes")
    expected += await shop.publish(2)

    assert await shop.ids() == expected


async def test_new_events_arrive_after_each_restore_of_a_dump_in_place(shop):
    server, dsn = shop.source.server, shop.source.dsn
    expected = await shop.publish(3)
    script = await asyncio.to_thread(dump, server, dsn)

    for count in (5, 2):
        await shop.source.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
        await asyncio.to_thread(restore, server, dsn, script)
        await shop.succeeds("recover", "--yes")
        expected += await shop.publish(count)

        assert await shop.ids() == expected


@pytest.mark.parametrize("past", ["restored", "upgraded"])
async def test_resent_events_are_still_recognized(shop, past):
    """A later start keeps the numbering of a copy, and that of an earlier release."""
    if past == "restored":
        await shop.back_up()
        await shop.restore_backup()
    else:
        await shop.source.execute(
            "UPDATE walferry_position SET position = position || %s",
            json.dumps({"recounts": 0}),
        )
    expected = await shop.publish(3)
    before = await shop.position()

    async with shop.process() as relay, await connect(shop.source.dsn) as blocker:
        await relay.streaming()
        await blocker.execute("BEGIN; SELECT FROM walferry_position FOR UPDATE")
        expected += await shop.commit(4)
        await shop.has(expected[-1])
        await relay.kill()
        await blocker.execute(END_OTHER_SESSIONS)
    await shop.source.disconnect()
    assert (await shop.position())["end_lsn"] == before["end_lsn"]
    async with shop.process():
        expected += await shop.commit(1)
        await shop.has(expected[-1])

    assert await shop.ids() == expected
    assert ((await shop.position())["recounts"] == 0) == (past == "upgraded")
