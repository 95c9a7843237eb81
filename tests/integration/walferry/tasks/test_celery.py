"""A task is sent if, and only if, the transaction around it commits."""

import asyncio
import re
from contextlib import nullcontext
from typing import Any, cast
from uuid import uuid4
lazy from collections.abc import Callable, Iterator

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from celery import Celery, chain, group
from celery._state import _task_stack
from celery.exceptions import Ignore, Retry
from django.db import transaction
from kombu import Connection
from sqlalchemy import Column, Integer, MetaData, Table, create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session
from sqlalchemy.orm import Session, registry
from sqlalchemy.pool import NullPool

from docs.lists import ROOT
from tests.services.shop import OUTBOX, make_app
from tests.services.transactions import known_to_django, opened, uri
from walferry import NoTransaction, UsageError
from walferry.celery import tasks_in
from walferry.tasks.scope import task_connection
lazy from cdc.local import LocalRabbitmq
lazy from tests.servers.postgres import Source

pytestmark = pytest.mark.postgres

NO_BROKER = "amqp://guest:guest@127.0.0.1:1//"
LIBRARIES = (
    "psycopg",
    "psycopg2",
    "SQLAlchemy session",
    "SQLAlchemy connection",
    "SQLAlchemy async session",
    "Django",
)


@pytest.fixture
def shop() -> Iterator[Celery]:
    """An app whose broker is down."""
    app = make_app(NO_BROKER, amqp=OUTBOX, backend="cache+memory://")
    yield app
    app.close()


def within(library: str, connection: Any) -> Any:
    """Enter tasks_in(), except for Django, whose connection is detected."""
    return nullcontext() if library == "Django" else tasks_in(connection)


@pytest.mark.parametrize("library", LIBRARIES)
async def test_task_commits_with_the_business_write(
    database: Source, shop: Celery, library: str
) -> None:
    async with opened(library, database.dsn) as connection:
        with within(library, connection):
            sent = shop.tasks["shop.ship"].delay("ü", 1)
        assert await database.value("SELECT count(*) FROM outbox") == 0

    [row] = await database.fetch("SELECT * FROM outbox")
    assert (row["aggregatetype"], row["aggregateid"]) == ("amqp.message", sent.id)
    assert row["type"] == "shop.ship"
    assert row["payload"].startswith('[["\\u00fc", 1], {}, {')
    message = row["headers"]["amqp.message"]
    assert (message["exchange"], message["routing_key"]) == ("", "celery")
    assert message["properties"]["headers"]["id"] == sent.id


def send_mail(order_id: int) -> int:
    return order_id


async def test_documented_sqlalchemy_example_works(
    database: Source, shop: Celery
) -> None:
    page = (ROOT / "docs" / "tasks.md").read_text("utf-8")
    (example,) = re.findall(
        r"(?ms)^```python\n(from [^`]*?tasks_in\(session\).*?)^```", page
    )
    await database.execute("CREATE TABLE orders (id serial PRIMARY KEY)")
    order = type("Order", (), {})
    table = Table("orders", MetaData(), Column("id", Integer, primary_key=True))
    registry().map_imperatively(order, table)
    url = uri(database.dsn, "postgresql+psycopg")
    engine = create_engine(url, poolclass=NullPool)
    given = {"Session": Session, "engine": engine, "order": order()}

    exec(example, given | {"send_mail": shop.task(send_mail)})  # noqa: S102

    [row] = await database.fetch("SELECT * FROM outbox")
    assert row["payload"].startswith("[[1], {}, {")
    assert await database.value("SELECT id FROM orders") == 1


@pytest.mark.parametrize("library", LIBRARIES)
async def test_rollback_discards_the_task(
    database: Source, shop: Celery, library: str
) -> None:
    async def fail() -> None:
        async with opened(library, database.dsn) as connection:
            with within(library, connection):
                shop.tasks["shop.ship"].delay("a", 1)
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        await fail()
    assert await database.value("SELECT count(*) FROM outbox") == 0


async def test_async_savepoint_rollback_discards_its_tasks(
    database: Source, shop: Celery
) -> None:
    ship = shop.tasks["shop.ship"]
    async with opened("SQLAlchemy async session", database.dsn) as session:
        scoped = async_scoped_session(cast("Any", lambda: session), lambda: 1)
        with tasks_in(scoped):
            kept = [ship.delay("a", 1).id]
            savepoint = await session.begin_nested()
            ship.delay("a", 2)
            await savepoint.rollback()
            async with session.begin_nested():
                kept.append(ship.delay("a", 3).id)

    rows = await database.fetch("SELECT aggregateid FROM outbox")
    assert {row["aggregateid"] for row in rows} == {*kept}


async def test_commit_inside_the_scope_stores_the_tasks(
    database: Source, shop: Celery
) -> None:
    async with (
        opened("SQLAlchemy async session", database.dsn) as session,
        AsyncSession(session.bind) as own,
    ):
        with tasks_in(own):
            await own.execute(text("SELECT 1"))
            shop.tasks["shop.ship"].delay("a", 1)
            await own.commit()
            with pytest.raises(NoTransaction, match="before the commit"):
                shop.tasks["shop.ship"].delay("a", 2)
    assert await database.value("SELECT count(*) FROM outbox") == 1


async def test_async_session_in_autocommit_rejects_tasks(
    database: Source, shop: Celery
) -> None:
    """The task could be stored without its business write."""
    async with opened("SQLAlchemy async session", database.dsn) as session:
        engine = session.bind.execution_options(isolation_level="AUTOCOMMIT")
        async with AsyncSession(engine) as own:
            with tasks_in(own):
                await own.execute(text("SELECT 1"))
                shop.tasks["shop.ship"].delay("a", 1)
                with pytest.raises(NoTransaction, match="begin one around both"):
                    await own.commit()
    assert await database.value("SELECT count(*) FROM outbox") == 0


@pytest.mark.parametrize("library", ["asyncpg", "SQLAlchemy async connection"])
async def test_bare_async_connection_is_rejected(
    database: Source, shop: Celery, library: str
) -> None:
    async with opened(library, database.dsn) as connection:
        with tasks_in(connection), pytest.raises(UsageError, match="AsyncSession"):
            shop.tasks["shop.ship"].delay("a", 1)


async def test_two_open_transactions_require_an_explicit_choice(
    database: Source, source_of: Callable[..., Any], shop: Celery
) -> None:
    other = await source_of()
    ship = shop.tasks["shop.ship"]
    async with opened("Django", database.dsn), opened("Django", other.dsn):
        with pytest.raises(UsageError, match=r"tasks_in\(using="):
            ship.delay("a", 1)
        with tasks_in(using=database.database):
            ship.delay("a", 2)
        shop.amqp.using = database.database
        ship.delay("a", 3)
    assert await database.value("SELECT count(*) FROM outbox") == 2


async def test_task_after_manual_commit_joins_no_transaction(
    database: Source,
) -> None:
    """Celery sends a chain's next task after the service's code has returned."""
    async with opened("Django", database.dsn, begin=False) as connection:
        connection.set_autocommit(False)
        assert task_connection() is None
        connection.cursor().execute("SELECT 1")
        assert task_connection() is connection
        connection.commit()
        assert task_connection() is None


def test_tasks_in_scope_requires_exactly_one_connection() -> None:
    with pytest.raises(UsageError, match="using="), tasks_in():
        pass


@pytest.mark.parametrize("library", ["psycopg", "SQLAlchemy session", "Django"])
async def test_tasks_in_scope_requires_an_open_transaction(
    database: Source, shop: Celery, library: str
) -> None:
    async with opened(library, database.dsn, begin=False) as connection:
        with tasks_in(connection), pytest.raises(NoTransaction, match="after the"):
            shop.tasks["shop.ship"].delay("a", 1)


async def test_outbox_table_is_configurable(database: Source, shop: Celery) -> None:
    await database.execute('CREATE SCHEMA "My""shop"')
    await database.execute('CREATE TABLE "My""shop"."Out" (LIKE outbox INCLUDING ALL)')
    await database.execute('ALTER TABLE "My""shop"."Out" DROP created_at')
    shop.amqp.table = '"My""shop"."Out"'
    for library in ("Django", "SQLAlchemy async session"):
        async with opened(library, database.dsn) as connection:
            with within(library, connection):
                shop.tasks["shop.ship"].delay("a", 1)
    assert await database.value('SELECT count(*) FROM "My""shop"."Out"') == 2


async def test_message_carries_all_celery_options(
    database: Source, shop: Celery
) -> None:
    ship = shop.tasks["shop.ship"]
    shop.conf.task_send_sent_event = True
    async with opened("Django", database.dsn):
        ship.apply_async(
            ("a", 1),
            countdown=60,
            expires=120,
            priority=5,
            queue="slow",
            compression="gzip",
            headers={"tenant": "x"},
        )
        chain(ship.si("a", 2), ship.si("a", 3))()
        group(ship.s("a", 4), ship.s("a", 5))()
        shop.send_task("other.service", serializer="pickle")

    rows = await database.fetch("SELECT * FROM outbox ORDER BY id")
    messages = [row["headers"]["amqp.message"] for row in rows]
    tasks = [one for one in messages if one["exchange"] != "celeryev"]
    assert (len(tasks), len(messages)) == (5, 10)
    # Monitoring events may have no listener, so they must not wait for a queue.
    assert {one["mandatory"] for one in messages if one not in tasks} == {False}
    first = tasks[0]["properties"]
    assert (tasks[0]["routing_key"], tasks[0]["body"]) == ("slow", "base64")
    assert (first["priority"], first["headers"]["tenant"]) == (5, "x")
    assert 110_000 < int(first["expiration"]) <= 120_000
    assert first["headers"]["eta"]
    assert tasks[-1]["properties"]["content_type"] == "application/x-python-serialize"


async def test_expiry_may_exceed_the_rabbitmq_limit(
    database: Source, shop: Celery
) -> None:
    """The worker checks the expiry date, and the relay would reject the property."""
    async with opened("Django", database.dsn):
        shop.tasks["shop.ship"].apply_async(("a", 1), expires=60 * 86_400)

    headers = await database.value("SELECT headers FROM outbox")
    properties = headers["amqp.message"]["properties"]
    assert properties["headers"]["expires"]
    assert "expiration" not in properties


def sent_from_within(shop: Celery, act: Callable[[Any], Any]) -> None:
    """Call a function inside a running task and its transaction."""
    task = shop.tasks["shop.ship"]
    task.push_request(
        id="running", args=("a", 1), kwargs={}, retries=0, called_directly=False
    )
    _task_stack.push(task)
    try:
        act(task)
    finally:
        _task_stack.pop()
        task.pop_request()


@pytest.mark.parametrize(
    ("end", "raised", "messages"),
    [
        (lambda task: task.retry(countdown=1), Retry, 1),
        (lambda task: task.replace(task.si("a", 2)), Ignore, 1),
        (lambda task: task.replace(chain(task.si("a", 2), task.si("a", 3))), Ignore, 1),
        (lambda task: task.replace(group(task.si("a", 2), task.si("a", 3))), Ignore, 2),
    ],
    ids=["retry", "replace", "replace by a chain", "replace by a group"],
)
@pytest.mark.rabbitmq
async def test_retry_and_replace_survive_the_rollback(
    database: Source,
    rabbitmq: LocalRabbitmq,
    topic: str,
    end: Callable[[Any], Any],
    raised: type[Exception],
    messages: int,
) -> None:
    """Both raise, and their message must not be rolled back with the transaction."""
    shop = make_app(rabbitmq.url, topic, amqp=OUTBOX, backend="cache+memory://")

    async def run() -> None:
        async with opened("Django", database.dsn):
            sent_from_within(shop, lambda task: task.delay("a", 9))
            sent_from_within(shop, end)

    with pytest.raises(raised):
        await run()
    assert await database.value("SELECT count(*) FROM outbox") == 0
    with Connection(rabbitmq.url) as broker:
        waiting = broker.default_channel.queue_declare(topic, passive=True)
    assert waiting.message_count == messages
    shop.close()


@pytest.mark.rabbitmq
async def test_task_outside_a_transaction_goes_to_the_broker(
    database: Source, rabbitmq: LocalRabbitmq, topic: str
) -> None:
    shop = make_app(rabbitmq.url, topic, amqp=OUTBOX)
    async with opened("Django", database.dsn, begin=False):
        sent = shop.tasks["shop.ship"].delay("a", 1)
    with Connection(rabbitmq.url) as broker:
        message = broker.default_channel.basic_get(topic, no_ack=True)
    assert message.headers["id"] == sent.id
    assert await database.value("SELECT count(*) FROM outbox") == 0
    shop.close()


@pytest.mark.parametrize("commits", [True, False])
async def test_task_of_an_async_receiver_joins_the_transaction(database, shop, commits):
    async def receiver():
        shop.send_task("mail")

    def view():
        with known_to_django(database.dsn) as alias, transaction.atomic(alias):
            async_to_sync(receiver)()  # as Signal.send() calls it
            transaction.set_rollback(not commits, alias)

    await asyncio.to_thread(view)  # under WSGI
    await sync_to_async(view, thread_sensitive=False)()  # under ASGI

    assert await database.value("SELECT count(*) FROM outbox") == 2 * commits


@pytest.mark.parametrize("broker", [NO_BROKER, "redis://127.0.0.1:1"])
async def test_task_id_may_be_a_uuid(database, broker):
    task_id = uuid4()
    async with opened("psycopg", database.dsn) as connection:
        with make_app(broker, amqp=OUTBOX, backend="cache+memory://") as app:
            app.send_task("mail", task_id=task_id, outbox=connection)

    [row] = await database.fetch("SELECT * FROM outbox")
    properties = row["headers"]["amqp.message"]["properties"]
    assert row["aggregateid"] == str(task_id)
    assert properties["correlation_id"] == properties["headers"]["id"] == str(task_id)
