"""Celery workers on Redis get the same tasks through the relay as directly."""

import asyncio
import json
import re
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import psycopg
import pytest
from celery import chain

from tests.services.celery_worker import CeleryWorker
from tests.services.redis_shop import OPTIONS, make_redis_app
from tests.services.shop import DONE, make_app
from tests.waiting import eventually
from walferry import UsageError
from walferry.celery import tasks_in
from walferry.outbox import create_table

pytestmark = [pytest.mark.postgres, pytest.mark.redis]

SENDS = [
    {},
    {"compression": "zlib", "priority": 3, "headers": {"a": [1, {"b": None}]}},
    {"serializer": "pickle", "priority": 200, "eta": datetime(2100, 1, 1, tzinfo=UTC)},
    {"headers": {"a": [b"\xff", Decimal("-1.5"), datetime(2026, 1, 2, tzinfo=UTC)]}},
    {"queue": "mail", "routing_key": "mail.sent", "priority": 7},
]


@pytest.fixture
async def shop(shop):
    return await with_current_outbox(shop)


async def with_current_outbox(shop):
    await shop.source.execute("DROP TABLE outbox")
    await shop.source.drop_slot()
    await shop.source.execute(create_table())
    await shop.output("init", "--yes")
    return shop


def send(shop, app, *arguments, **options):
    with psycopg.connect(shop.source.dsn) as connection, tasks_in(connection):
        app.tasks["shop.ship"].apply_async(arguments, **options)


async def take_messages(client):
    """Remove and return the messages of every queue, and forget all bindings."""
    found = {}
    async for key in client.scan_iter(_type="list"):
        if key.startswith(b"walferry:"):
            continue
        found[key] = [json.loads(one) for one in await client.lrange(key, 0, -1)]
        for message in found[key]:
            assert message["properties"].pop("delivery_tag")
    await client.delete(*found, *await client.keys("*_kombu*"))
    return found


@pytest.mark.parametrize("options", [{}, OPTIONS], ids=["defaults", "own options"])
async def test_relayed_messages_equal_kombus(shop, options):
    same = {"task_id": "t", "reply_to": "r"}
    with make_redis_app(shop.server.url, options, amqp=None) as direct:
        for one in SENDS:
            direct.tasks["shop.ship"].apply_async(("ü", 1), **same, **one)
    sent = await take_messages(shop.client)

    with make_redis_app(shop.server.url, options) as app:
        for one in SENDS:
            send(shop, app, "ü", 1, **same, **one)
    async with shop.process() as relay:
        await relay.streaming()
        await relay.shows("walferry_events_published_total", len(SENDS))

    assert sum(map(len, sent.values())) == len(SENDS)
    assert await take_messages(shop.client) == sent


async def test_worker_runs_priorities_eta_and_chains_once(shop, tmp_path):
    await shop.source.execute(DONE)
    await shop.source.execute("ALTER TABLE done ADD at timestamptz DEFAULT now()")
    services = {"SHOP_BROKER": shop.server.url, "SHOP_DATABASE": shop.source.dsn}

    async def done(*sent_by):
        query = "SELECT number FROM done WHERE sent_by = ANY(%s) ORDER BY at"
        return [row["number"] for row in await shop.source.fetch(query, [*sent_by])]

    async def has_done(count):
        return await shop.source.value("SELECT count(*) FROM done") >= count

    with make_redis_app(shop.server.url) as app:
        ship = app.tasks["shop.ship"]
        for priority in (7, 2, 0):
            send(shop, app, "priority", priority, priority=priority)
        with psycopg.connect(shop.source.dsn) as connection, tasks_in(connection):
            ship.delay("rolled back", 0)
            connection.rollback()
        async with shop.process() as relay:
            await relay.streaming()
            await relay.shows("walferry_events_published_total", 3)

        # The relay was killed before it could store its position.
        worker = CeleryWorker("tests.services.redis_shop", tmp_path / "log", services)
        async with shop.process(), worker:
            eta = datetime.now(UTC) + timedelta(seconds=2)
            send(shop, app, "eta", 0, eta=eta)
            send(shop, app, "topic", 0, queue="mail", routing_key="mail.sent")
            with psycopg.connect(shop.source.dsn) as connection, tasks_in(connection):
                chain(ship.si("chain", 1), ship.si("chain", 2))()
            await eventually(lambda: has_done(7), 60)

    assert await done("priority", "rolled back") == [0, 2, 7]
    assert await done("chain") == [1, 2]
    assert await done("eta", "topic") == [0, 0]
    assert await shop.source.value("SELECT at FROM done WHERE sent_by = 'eta'") >= eta
    assert (await shop.ask("audit"))["counts"]["missing"] == 0


@pytest.mark.parametrize(
    "source", ["slot", pytest.param("polling", marks=pytest.mark.slow)]
)
async def test_postgres_restart_repeats_no_task(shop_on, private_postgres, source):
    postgres = private_postgres()
    shop = await with_current_outbox(await shop_on(postgres=postgres))
    if source == "polling":
        await shop.output("switch", source)
        shop.overrides["CDC_SOURCE"] = source

    async def last_is_queued():
        newest = await shop.client.lindex("celery", 0)
        return newest and json.loads(newest)["headers"]["id"] == "last"

    with make_redis_app(shop.server.url, {}) as app:
        # The missing replica keeps the position from being stored.
        async with shop.process(CDC_REDIS__MIN_REPLICAS="1") as relay:
            await relay.streaming()
            for number in range(3):
                send(shop, app, "before", number)
            await relay.shows("walferry_events_published_total", 3)
        assert len(await shop.client.rpop("celery", 2)) == 2  # as a worker does

        await shop.source.disconnect()
        await asyncio.to_thread(postgres.restart)
        send(shop, app, "after", 0, task_id="last")
    async with shop.process():
        await eventually(last_is_queued, 60)

    assert await shop.client.llen("celery") == 2


async def test_relay_delivers_a_task_written_for_amqp_but_stops_at_one_for_another_db(
    shop,
):
    """The relay uses Redis database 0; the tasks are meant for AMQP and database 3."""
    with make_app("amqp://127.0.0.1:1", amqp="walferry.celery:OutboxAMQP") as app:
        send(shop, app, "old", 0)
    with make_redis_app(shop.server.url.replace("/0", "/3")) as app:
        send(shop, app, "elsewhere", 0)

    async with shop.process(CDC_REDIS__TASK_KEY_PREFIX="old:") as relay:
        assert await relay.exited() == 5

    assert "database 3" in relay.stderr
    assert "task_for_another_broker" in relay.stderr
    assert [*await take_messages(shop.client)] == [b"old:celery"]


async def test_broadcast_is_refused_and_sent_event_is_published(shop):
    with make_redis_app(shop.server.url) as app:
        app.conf.task_send_sent_event = True
        with pytest.raises(UsageError, match="broadcast task"):
            send(shop, app, "all", 0, queue="everyone")
        async with shop.client.pubsub(ignore_subscribe_messages=True) as monitor:
            await monitor.psubscribe("*")
            send(shop, app, "direct", 0, outbox=False)
            direct = await eventually(monitor.get_message)
            send(shop, app, "relayed", 0)
            async with shop.process():
                relayed = await eventually(monitor.get_message, 60)

    assert relayed["channel"] == direct["channel"]


async def test_remedy_for_an_emptied_redis_resends_only_the_lost_tasks(shop_on):
    shop = await with_current_outbox(await shop_on("redis", {"appendonly": "no"}))
    with make_redis_app(shop.server.url, {}) as app:
        async with shop.process() as relay:
            await relay.streaming()
            send(shop, app, "done", 0)
            await eventually(lambda: shop.client.rpop("celery"))  # as a worker does
            last_run = await shop.source.value("SELECT clock_timestamp()")
            send(shop, app, "queued", 0, task_id="lost")
            await relay.shows("walferry_events_published_total", 2)
            assert await relay.stop() == 0
    await shop.client.flushall()

    async with shop.process() as relay:
        await relay.streaming()
        query = "SELECT position -> 'lost_topics' FROM walferry_position"
        await eventually(lambda: shop.source.value(query))
        report = await shop.ask("audit")
        remedy = re.search(
            r"cdc (replay \S+) TIME", await shop.output("status", code=8)
        )
        await shop.output(*remedy[1].split(), last_run.isoformat(), "--yes")

    assert report["losses"]
    assert not report["replay"], "that command would repeat the task that has run"
    queued = await shop.client.lrange("celery", 0, -1)
    assert [json.loads(one)["headers"]["id"] for one in queued] == ["lost"]
