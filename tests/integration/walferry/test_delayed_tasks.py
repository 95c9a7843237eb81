"""Tasks with a countdown wait in Postgres, if the service opts in."""

import json
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from importlib import import_module

import dramatiq
import pytest
from celery import current_app
from django.test import override_settings
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from tests.relays.harness import Relay
from tests.servers.redis import redis_server
from tests.services.celery_worker import CeleryWorker
from tests.services.shop import DONE, OUTBOX, make_app
from tests.services.transactions import opened, result
from tests.waiting import eventually
from walferry import UsageError, cancel
from walferry.celery import tasks_in
from walferry.dramatiq import OutboxBroker
from walferry.outbox import create_delayed_table
from walferry.testing import assert_scheduled, emitted, scheduled

pytestmark = pytest.mark.postgres

DELAYED = "walferry.celery:DelayedOutboxAMQP"
NOON = datetime(2100, 1, 1, 12, tzinfo=UTC)


@pytest.fixture
async def shop(database):
    await database.execute(create_delayed_table())
    return database


@pytest.fixture
def app():
    before = current_app._get_current_object()
    with make_app("memory://", amqp=DELAYED) as made:
        made.set_current()
        yield made
    before.set_current()


@pytest.mark.parametrize(
    "library", ["Django", "psycopg", "SQLAlchemy session", "SQLAlchemy async session"]
)
async def test_task_is_held_replaced_and_cancelled_by_id(shop, app, library):
    ship = app.tasks["shop.ship"]
    async with opened(library, shop.dsn) as connection:
        with tasks_in(connection):
            at_once = ship.delay("a", 0)
            ship.apply_async(("a", 1), countdown=60, task_id="kept")
            ship.apply_async(("a", 2), eta=NOON, task_id="kept")
            unwanted = ship.apply_async(("a", 3), countdown=60)
        assert await result(cancel(connection, unwanted.id))

    async with opened("psycopg", shop.dsn) as connection:
        (task,) = scheduled(connection)
        assert (task.name, task.args, task.due_at) == ("kept", ["a", 2], NOON)
        assert [task.key for task in emitted(connection)] == [at_once.id]


async def test_async_session_holds_tasks_on_sqlite(app):
    engine = create_async_engine("sqlite+aiosqlite://")
    async with AsyncSession(engine) as session, session.begin():
        app.tasks["shop.ship"].apply_async(("a", 1), eta=NOON, outbox=session)
        assert (await assert_scheduled(session, "shop.ship")).due_at == NOON
    await engine.dispose()


async def test_async_session_discards_a_task_with_its_savepoint(shop, app):
    async with opened("SQLAlchemy async session", shop.dsn) as session:
        with suppress(ZeroDivisionError):
            async with session.begin_nested():
                app.tasks["shop.ship"].apply_async(("a", 1), eta=NOON, outbox=session)
                raise ZeroDivisionError
        assert await scheduled(session) == []


@pytest.mark.parametrize(
    ("protocol", "eta"),
    [(1, NOON), (2, NOON.replace(tzinfo=None)), (2, "2100-01-01T13:00+01:00")],
)
async def test_eta_is_read_as_a_worker_reads_it(shop, app, protocol, eta):
    app.conf.update(
        task_protocol=protocol, timezone="Asia/Tokyo", task_send_sent_event=True
    )
    async with opened("Django", shop.dsn) as connection:
        app.tasks["shop.ship"].apply_async(("a", 1), eta=eta)

        task = assert_scheduled(connection, "shop.ship")
        assert (task.due_at, task.args) == (NOON, ["a", 1])
    assert await shop.value("SELECT count(*) FROM outbox") == 1  # the monitoring event


@pytest.mark.parametrize(
    ("amqp", "route"),
    [
        (OUTBOX, {}),
        (DELAYED, {"exchange": "celery_delayed_27", "routing_key": "0.1.celery"}),
    ],
    ids=["not opted in", "delayed by RabbitMQ"],
)
async def test_task_is_not_held(shop, amqp, route):
    with make_app("memory://", amqp=amqp) as app:
        async with opened("Django", shop.dsn) as connection:
            sent = app.tasks["shop.ship"].apply_async(("a", 1), countdown=60, **route)

            assert not cancel(connection, sent.id)
            assert [task.key for task in emitted(connection)] == [sent.id]


@pytest.mark.parametrize("library", ["Django", "SQLAlchemy async session"])
async def test_missing_table_is_an_error(database, app, library):
    with pytest.raises(UsageError, match="CDC_OUTBOX__DELAYED"):
        async with opened(library, database.dsn) as connection:
            app.tasks["shop.ship"].apply_async(("a", 1), eta=NOON, outbox=connection)


@pytest.mark.usefixtures("app")
async def test_djangos_run_after_is_held(shop):
    backend = {"BACKEND": "walferry.django.tasks.CeleryBackend", "QUEUES": []}
    async with opened("Django", shop.dsn) as connection:
        with override_settings(TASKS={"default": backend}):
            tasks = import_module("tests.services.django_tasks_of_shop")
            sent = tasks.ship.using(run_after=NOON).enqueue(1)

        assert [task.due_at for task in scheduled(connection)] == [NOON]
        assert cancel(connection, sent.id)


async def test_dramatiq_message_is_held_for_its_ordinary_queue(shop):
    broker = OutboxBroker(url="amqp://127.0.0.1:1", delayed=True)  # never connects
    ship = dramatiq.actor(broker=broker, actor_name="ship", queue_name="orders")(print)
    async with opened("Django", shop.dsn) as connection:
        sent = ship.send_with_options(args=(2,), delay=3_600_000)

        task = assert_scheduled(connection, "ship", name=sent.message_id)

    assert round((task.due_at - datetime.now(UTC)) / timedelta(hours=1)) == 1
    assert task.headers["amqp.message"]["routing_key"] == "orders"
    assert "eta" not in json.loads(task.payload)["options"]


@pytest.mark.slow
@pytest.mark.redis
async def test_held_tasks_run_once_on_redis(shop, tmp_path):
    with redis_server("debian") as server:
        await run_across_a_restart(shop, tmp_path, "redis", server.url)


@pytest.mark.slow
@pytest.mark.rabbitmq
async def test_held_tasks_run_once_on_rabbitmq(shop, tmp_path, private_rabbitmq):
    broker = private_rabbitmq({"consumer_timeout": "5000"})
    await run_across_a_restart(shop, tmp_path, "rabbitmq", broker.url)


async def run_across_a_restart(shop, folder, sink, url):
    """One of two workers restarts after the visibility timeout, while tasks wait."""
    await shop.execute(DONE)
    settings = {
        "CDC_SINK": sink,
        f"CDC_{sink.upper()}__URL": url,
        "CDC_OUTBOX__DELAYED": "true",
    }
    relay = Relay(source=shop, overrides=settings)
    await relay.succeeds("init")

    def worker(name):
        environment = {"SHOP_BROKER": url, "SHOP_DATABASE": shop.dsn}
        return CeleryWorker(
            "tests.services.impatient_shop", folder / name, environment, ["-n", name]
        )

    async def has_run(number):
        query = "SELECT true FROM done WHERE number = %s"
        await eventually(lambda: shop.fetch(query, number), 90)

    with make_app(url, amqp=DELAYED) as app:
        send = app.tasks["shop.ship"].apply_async
        async with relay.process(), worker("stays"):
            async with worker("killed"):
                async with opened("Django", shop.dsn):
                    tasks = [send(("held", n), countdown=20) for n in range(20)]
                    send(("clock", 100), countdown=6)
                    send(("clock", 101), countdown=23)
                async with opened("Django", shop.dsn) as connection:
                    assert all(cancel(connection, task.id) for task in tasks[10:])
                await has_run(100)
            async with worker("restarted"):
                await has_run(101)

    done = await shop.fetch("SELECT number FROM done WHERE sent_by = 'held' ORDER BY 1")
    assert [row["number"] for row in done] == list(range(10))
