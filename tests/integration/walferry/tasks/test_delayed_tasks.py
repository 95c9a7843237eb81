"""Tasks with a countdown wait in Postgres, if the service opts in."""

import json
import sys
from collections import Counter
from contextlib import nullcontext, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from importlib import import_module

import dramatiq
import pytest
from celery import chord, current_app, group
from django.test import override_settings
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from tests.integration.walferry.test_django_project import python
from tests.relays.harness import Relay
from tests.servers.redis import redis_server
from tests.services.celery_worker import CeleryWorker
from tests.services.shop import DONE, OUTBOX, make_app
from tests.services.transactions import opened, result, uri
from tests.waiting import eventually
from walferry import NoTransaction, UsageError, cancel
from walferry.celery import tasks_in
from walferry.dramatiq import OutboxBroker
from walferry.errors import NoTransactionWarning
from walferry.outbox import create_delayed_table
from walferry.testing import assert_scheduled, emitted, make_due, scheduled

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
    with make_app("memory://", amqp=DELAYED, backend="cache+memory://") as made:
        made.set_current()
        yield made
    before.set_current()


@pytest.mark.parametrize(
    "library", ["Django", "psycopg", "SQLAlchemy session", "SQLAlchemy async session"]
)
async def test_task_is_delayed_replaced_and_cancelled_by_id(shop, app, library):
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


async def test_async_session_delays_tasks_on_sqlite(app):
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
async def test_task_is_not_delayed_in_postgres(shop, amqp, route):
    with make_app("memory://", amqp=amqp) as app:
        async with opened("Django", shop.dsn) as connection:
            with (
                pytest.warns(UserWarning, match="RabbitMQ") if route else nullcontext()
            ):
                sent = app.tasks["shop.ship"].apply_async(
                    ("a", 1), countdown=60, **route
                )

            assert not cancel(connection, sent.id)
            assert [task.key for task in emitted(connection)] == [sent.id]


@pytest.mark.parametrize("library", ["Django", "SQLAlchemy async session"])
async def test_missing_table_is_an_error(database, app, library):
    with pytest.raises(UsageError, match="CDC_OUTBOX__DELAYED"):
        async with opened(library, database.dsn) as connection:
            app.tasks["shop.ship"].apply_async(("a", 1), eta=NOON, outbox=connection)


@pytest.mark.usefixtures("app")
async def test_djangos_run_after_is_delayed(shop):
    backend = {"BACKEND": "walferry.django.tasks.CeleryBackend", "QUEUES": []}
    async with opened("Django", shop.dsn) as connection:
        with override_settings(TASKS={"default": backend}):
            tasks = import_module("tests.services.django_tasks_of_shop")
            sent = tasks.ship.using(run_after=NOON).enqueue(1)

        assert [task.due_at for task in scheduled(connection)] == [NOON]
        assert cancel(connection, sent)


async def test_dramatiq_message_is_delayed_for_its_ordinary_queue(shop):
    broker = OutboxBroker(url="amqp://127.0.0.1:1", delayed=True)  # never connects
    ship = dramatiq.actor(broker=broker, actor_name="ship", queue_name="orders")(print)
    async with opened("Django", shop.dsn) as connection:
        sent = ship.send_with_options(args=(2,), delay=3_600_000)

        task = assert_scheduled(connection, "ship", name=sent.message_id)

    assert round((task.due_at - datetime.now(UTC)) / timedelta(hours=1)) == 1
    assert task.headers["amqp.message"]["routing_key"] == "orders"
    assert "eta" not in json.loads(task.payload)["options"]


async def test_dramatiq_message_is_replaced_by_name(shop):
    broker = OutboxBroker(url="amqp://127.0.0.1:1", delayed=True)  # never connects
    send = dramatiq.actor(broker=broker, actor_name="ship")(print).send_with_options
    async with opened("Django", shop.dsn) as connection:
        send(delay=60_000, outbox_name="a")
        assert cancel(connection, send(delay=60_000, outbox_name="a"))
        send(delay=60_000, outbox_name="b")
        at_once = send(outbox_name="b")

        assert scheduled(connection) == []
        assert [task.key for task in emitted(connection)] == [at_once.message_id]


def canvases(app, label="a", **delay):
    """Return a canvas of each shape, whose first tasks are delayed."""

    def then():
        return app.tasks["shop.ship"].si(label, 0)

    def first():
        return then().set(**delay or {"eta": NOON})

    return {
        "chain": first() | then() | then(),
        "chain into a group": first() | group(then(), then()),
        "chain into a chord": first() | group(then(), then()) | then(),
        "group": group(first(), first()),
        "group of chains": group(first() | then(), first() | then()),
        "chord": chord([first(), first()], then()),
        "chord of chains": chord([first() | then(), first() | then()], then()),
        "chord into a chain": chord([first(), first()], then() | then()),
    }


@pytest.mark.parametrize("table", ["indexed", "unindexed", "sqlite"])
async def test_canvas_is_cancelled_by_its_result_or_id(shop, app, table):
    if table == "unindexed":
        await shop.execute("DROP INDEX outbox_delayed_expr_idx")
    engine = create_engine(
        "sqlite://" if table == "sqlite" else uri(shop.dsn, "postgresql+psycopg")
    )
    with engine.begin() as connection, tasks_in(connection):
        other = canvases(app)["group of chains"].delay()
        others = scheduled(connection)
        for shape in canvases(app):
            by_id, by_result = (canvases(app)[shape].delay() for _ in range(2))

            assert cancel(connection, by_id.id), shape
            assert cancel(connection, by_result), shape

            assert scheduled(connection) == others, shape
            assert not cancel(connection, by_id)
        assert emitted(connection) == []
        assert make_due(connection, other.id) == others
    engine.dispose()


async def test_result_cancels_a_canvas_that_an_earlier_release_has_delayed(shop, app):
    async with opened("psycopg", shop.dsn) as connection:
        with tasks_in(connection):
            results = [canvas.delay() for canvas in canvases(app).values()]
        connection.execute(
            "UPDATE outbox_delayed SET headers = headers #- '{amqp.message,result_ids}'"
        )

        assert all(cancel(connection, sent) for sent in results)
        assert scheduled(connection) == []


async def test_cancelling_does_not_scan_the_table(shop):
    await shop.execute(
        "INSERT INTO outbox_delayed (aggregatetype, aggregateid, type, due_at)"
        " SELECT 'amqp.message', n, 'a', now() FROM generate_series(1, 20000) AS n;"
        " ANALYZE outbox_delayed"
    )
    async with opened("psycopg", shop.dsn) as connection:
        assert not any(cancel(connection, name) for name in range(20))

        scans = "SELECT pg_stat_get_xact_numscans('outbox_delayed'::regclass)"
        assert connection.execute(scans).fetchone() == (0,)


@pytest.mark.parametrize("library", ["Django", "SQLAlchemy async session"])
@pytest.mark.parametrize("option", ["outbox_name", "task_id"])
async def test_last_task_of_a_name_wins_whatever_its_delay(shop, app, library, option):
    app.conf.task_send_sent_event = True
    histories = {"zero": [0], "none": [60, None], "later": [None, 90], "past": [-5]}

    def send(name, countdown):
        options = {option: name, "countdown": countdown, "outbox": connection}
        app.tasks["shop.ship"].apply_async((name, countdown), **options)

    async with opened(library, shop.dsn) as connection:
        for name in histories:
            send(name, 3600)
    async with opened(library, shop.dsn) as connection:
        for name, countdowns in histories.items():
            for countdown in countdowns:
                send(name, countdown)

        waiting = await result(scheduled(connection))
        assert [task.args for task in waiting] == [["past", -5], ["later", 90]]
        assert len(await result(emitted(connection))) == 3


async def test_chain_can_have_a_name_but_a_group_cannot(shop, app):
    async with opened("Django", shop.dsn) as connection:
        canvases(app)["chain"].apply_async(task_id="a")
        for shape, canvas in canvases(app).items():
            if shape.startswith("chain"):
                last = canvas.apply_async(outbox_name="a")
            else:
                with pytest.raises(UsageError, match="outbox_name"):
                    canvas.apply_async(outbox_name="a")

        assert [task.name for task in scheduled(connection)] == ["a"]
        assert cancel(connection, last.id)


async def test_task_without_a_delay_needs_no_table(database, app):
    async with opened("Django", database.dsn) as connection:
        app.tasks["shop.ship"].delay("a", 1)
        assert len(emitted(connection)) == 1


def test_task_that_cannot_be_delayed_says_so(app, monkeypatch):
    monkeypatch.delitem(sys.modules, "django.conf")  # a service without Django
    send = partial(app.tasks["shop.ship"].apply_async, ("a", 1), countdown=60)

    with pytest.warns(NoTransactionWarning, match="outbox=False"):
        send()
    send(outbox=False)
    with pytest.raises(NoTransaction):
        send(outbox_name="a")
    with pytest.raises(UsageError, match="outbox_name"):
        send(outbox_name="a", outbox=False)


OUTSIDE_ATOMIC = """
import asyncio, django, os
django.setup()
from asgiref.sync import async_to_sync
from celery import Celery
from django.db import connection, transaction
from walferry import cancel

app = Celery(broker=os.environ["SHOP_BROKER"], amqp="walferry.celery:DelayedOutboxAMQP")
sent = []

def send():
    for label in "cancelled", "autocommit":
        sent.append(app.send_task("shop.ship", (label, 0), countdown=0.1))

async def view():
    send()

send()
asyncio.run(view())
async_to_sync(view)()
with transaction.atomic():
    transaction.on_commit(send)
transaction.set_autocommit(False)
send()
transaction.rollback()
transaction.set_autocommit(True)
assert all(cancel(connection, task, autocommit=True) for task in sent[::2])
app.send_task("shop.ship", ("cancelled", 0), countdown=0.1, task_id="fixed")
app.send_task("shop.ship", ("autocommit", 0), countdown=0, task_id="fixed")
"""


@pytest.mark.redis
async def test_worker_runs_what_was_not_cancelled_or_replaced(shop, tmp_path):
    await shop.execute(DONE)
    expected = {
        "kept": 28,
        "autocommit": 6,
        "task_id": 2,
        "outbox_name": 2,
        "falter": 1,
    }

    async def runs():
        return Counter(row["sent_by"] for row in await shop.fetch("TABLE done"))

    async def has_run_all():
        return await runs() >= Counter(expected)

    with (
        redis_server("debian") as server,
        make_app(server.url, amqp=DELAYED, backend=server.url) as app,
    ):
        # A result unsubscribes when it is collected, perhaps after Redis has stopped.
        app.backend.result_consumer.cancel_for = lambda _task_id: None
        environment = {"SHOP_BROKER": server.url, "SHOP_DATABASE": shop.dsn}
        settings = {"CDC_SINK": "redis", "CDC_REDIS__URL": server.url}
        relay = Relay(source=shop, overrides=settings | {"CDC_OUTBOX__DELAYED": "true"})
        await relay.succeeds("init")
        code, output = python(tmp_path, "-c", OUTSIDE_ATOMIC, **environment)
        assert code == 0, output
        async with opened("Django", shop.dsn) as connection:
            for canvas in canvases(app, "cancelled", countdown=0.1).values():
                assert cancel(connection, canvas.delay().id)
            for canvas in canvases(app, "kept", countdown=0.1).values():
                canvas.delay()
            for option in ("task_id", "outbox_name"):
                app.send_task("remind", (option, 1), countdown=0.1, **{option: option})
            app.send_task("falter", [1])

        worker = CeleryWorker(
            "tests.services.reminding_shop", tmp_path / "log", environment
        )
        async with relay.process(), worker:
            await eventually(has_run_all, 90)

    assert await runs() == expected
    async with opened("psycopg", shop.dsn) as connection:
        assert cancel(connection, "task_id")
        assert cancel(connection, "outbox_name")
        assert scheduled(connection) == []


@pytest.mark.slow
@pytest.mark.redis
async def test_delayed_tasks_run_once_on_redis(shop, tmp_path):
    with redis_server("debian") as server:
        await run_across_a_restart(shop, tmp_path, "redis", server.url)


@pytest.mark.slow
@pytest.mark.rabbitmq
async def test_delayed_tasks_run_once_on_rabbitmq(shop, tmp_path, private_rabbitmq):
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
                    tasks = [send(("delayed", n), countdown=20) for n in range(20)]
                    send(("clock", 100), countdown=6)
                    send(("clock", 101), countdown=23)
                async with opened("Django", shop.dsn) as connection:
                    assert all(cancel(connection, task.id) for task in tasks[10:])
                await has_run(100)
            async with worker("restarted"):
                await has_run(101)

    done = await shop.fetch(
        "SELECT number FROM done WHERE sent_by = 'delayed' ORDER BY 1"
    )
    assert [row["number"] for row in done] == list(range(10))
