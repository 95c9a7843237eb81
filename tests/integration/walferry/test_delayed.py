"""Scheduling and cancelling events in the caller's transaction."""

import asyncio
import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta

import pytest
import sqlalchemy
from alembic.autogenerate import produce_migrations
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy.orm import Session

from docs.lists import ROOT
from tests.integration.walferry.test_django_project import python
from tests.services.transactions import LIBRARIES, opened, result, uri
from walferry import NoTransaction, UsageError, cancel, emit
from walferry.outbox import create_delayed_table, create_table
from walferry.pytest import Outbox
from walferry.sqlalchemy import outbox_table
from walferry.testing import emitted, make_due, scheduled

pytestmark = pytest.mark.postgres

NOON = datetime(2100, 1, 1, 12, 0, 0, 5, tzinfo=UTC)
DAYS = timedelta(days=3)
NAME = "it's 100%s :due $1 ü"


@pytest.fixture
async def shop(database):
    await database.execute(create_delayed_table())
    return database


def remind(connection, payload=None, **options):
    return emit(connection, "order", 1, "Overdue", payload, **options)


def engine_of(source):
    url = uri(source.dsn, "postgresql+psycopg")
    return sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool)


@pytest.mark.parametrize("library", LIBRARIES)
async def test_scheduling_and_cancelling_join_the_transaction(shop, library):
    async with opened(library, shop.dsn) as connection:
        await result(remind(connection, 1, delay=DAYS, name=NAME, headers={"a": "b"}))
        replacement = await result(remind(connection, 2, at=NOON, name=NAME))
        unnamed = await result(remind(connection, delay=DAYS))
    with suppress(ZeroDivisionError):
        async with opened(library, shop.dsn) as connection:
            await result(remind(connection, delay=DAYS))
            assert await result(cancel(connection, NAME)) is True
            raise ZeroDivisionError

    async with opened(library, shop.dsn) as connection:
        first, second = await result(scheduled(connection))
        outcomes = [
            await result(cancel(connection, name)) for name in (NAME, unnamed, NAME)
        ]

    assert timedelta(0) < datetime.now(UTC) + DAYS - first.due_at < timedelta(minutes=5)
    assert (second.id, second.due_at) == (str(replacement), NOON)
    assert (second.payload, second.headers) == (2, {})
    assert outcomes == [True, True, False]
    assert not await shop.fetch(
        "SELECT id FROM outbox UNION SELECT id FROM outbox_delayed"
    )


async def test_racing_writers_leave_one_event_for_each_name(shop):
    async def write():
        async with opened("asyncpg", shop.dsn, begin=False) as connection:
            for name in range(50):
                await remind(connection, delay=DAYS, name=name, autocommit=True)

    await asyncio.gather(*(write() for _ in range(4)))

    assert await shop.value("SELECT count(*) FROM outbox_delayed") == 50


async def test_refused_calls_leave_the_transaction_usable(database):
    async with opened("psycopg", database.dsn) as connection:
        with pytest.raises(UsageError, match="CDC_OUTBOX__DELAYED"):
            remind(connection, delay=DAYS)
        with pytest.raises(UsageError, match="CDC_OUTBOX__DELAYED"):
            cancel(connection, NAME)
        connection.execute(create_delayed_table())
        with pytest.raises(UsageError):
            remind(connection, at=NOON.replace(tzinfo=None))
        with pytest.raises(UsageError):
            remind(connection, delay=DAYS, table="x" * 63)
        remind(connection, delay=DAYS)

    async with opened("psycopg", database.dsn, begin=False) as connection:
        (event,) = scheduled(connection)
        with pytest.raises(NoTransaction):
            cancel(connection, event.name)


async def test_closing_reports_an_uncommitted_cancellation(shop, caplog):
    with Session(engine_of(shop)) as session:
        remind(session, delay=DAYS, name=NAME)
        session.commit()
        cancel(session, NAME)

    assert [record.levelname for record in caplog.records] == ["ERROR"]


async def test_cancelling_nothing_is_no_write(shop, caplog):
    with Session(engine_of(shop)) as session:
        assert not cancel(session, NAME)
    assert caplog.records == []

    with Session(engine_of(shop)) as session:
        assert not cancel(session, NAME)
        remind(session)
    assert [record.levelname for record in caplog.records] == ["ERROR"]


async def test_custom_outbox_keeps_binary_payloads(database):
    table = """public."It's $$ ""100%"" :box\""""
    await database.execute(create_table(table))
    await database.execute(
        f"ALTER TABLE {table} DROP headers, ALTER payload TYPE bytea USING NULL"
    )
    await database.execute(create_delayed_table(table))

    async with opened("psycopg", database.dsn) as connection:
        remind(connection, b"\0\xff", delay=DAYS, table=table)
        make_due(connection, table=table)

        assert emitted(connection, table=table)[0].payload == b"\0\xff"


@pytest.mark.parametrize("vendor", ["postgres", "sqlite"])
def test_assertions_follow_an_event_until_it_is_due_or_cancelled(shop, vendor):
    engine = (
        engine_of(shop)
        if vendor == "postgres"
        else sqlalchemy.create_engine("sqlite://")
    )
    with Session(engine) as session:
        outbox = Outbox(session)
        for name in "abca":
            remind(session, {"to": name}, at=NOON, name=name)
        a, b = (outbox.assert_scheduled("Overdue", key=1, name=name) for name in "ab")
        assert (a.due_at, a.payload) == (NOON, {"to": "a"})
        assert [event.name for event in outbox.scheduled()] == ["b", "c", "a"]
        assert outbox.events() == []
        with pytest.raises(AssertionError):
            outbox.assert_cancelled(a)

        assert cancel(session, "a")
        assert outbox.make_due("b") == [b]

        outbox.assert_cancelled(a)
        assert outbox.assert_emitted("Overdue").id == b.id
        assert not cancel(session, "b")
        with pytest.raises(AssertionError):
            outbox.assert_cancelled(b)
        with pytest.raises(AssertionError):
            outbox.make_due("a")
        assert [event.name for event in outbox.make_due()] == ["c"]
    engine.dispose()


@pytest.mark.parametrize("has_outbox", [False, True])
@pytest.mark.parametrize("tool", ["create_all", "alembic"])
async def test_sqlalchemy_creates_the_table_and_keeps_it(source_of, tool, has_outbox):
    source = await source_of()
    plain, delayed = sqlalchemy.MetaData(), sqlalchemy.MetaData()
    outbox_table(plain)
    outbox_table(delayed, delayed=True)
    with engine_of(source).begin() as connection:
        context = MigrationContext.configure(connection)
        if has_outbox:
            plain.create_all(connection)
            assert sqlalchemy.inspect(connection).get_table_names() == ["outbox"]

        if tool == "alembic":
            for change in produce_migrations(context, delayed).upgrade_ops.ops:
                Operations(context).invoke(change)
        else:
            delayed.create_all(connection)

        assert cancel(connection, remind(connection, delay=DAYS))
        for metadata in (plain, delayed):
            assert produce_migrations(context, metadata).upgrade_ops.ops == []
        delayed.drop_all(connection)
        assert sqlalchemy.inspect(connection).get_table_names() == []


@pytest.mark.parametrize("kind", ["postgres", "no migrations", "sqlite"])
def test_django_app_creates_the_table(database, tmp_path, kind):
    environment = {} if kind == "sqlite" else {"SHOP_DATABASE": database.dsn}
    if kind == "no migrations":
        environment["SHOP_NO_MIGRATIONS"] = "1"
    (tmp_path / "with_delayed.py").write_text(
        "from settings import *\nINSTALLED_APPS += ['walferry.django.delayed']"
    )

    command = "-m", "django", "test", "delayed_suite", "--settings=with_delayed"
    code, output = python(tmp_path, *command, **environment)

    assert code == 0, output
    assert "Ran 3 tests" in output


@pytest.mark.parametrize("first", ["alembic", "walferry.sqlalchemy"])
async def test_alembic_keeps_the_table_of_a_services_own_model(shop, tmp_path, first):
    await shop.execute("CREATE TABLE flights_delayed (id int)")
    script = f"""
import {first}
import sqlalchemy
from walferry.sqlalchemy import include_name
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext

with sqlalchemy.create_engine({uri(shop.dsn, "postgresql+psycopg")!r}).begin() as link:
    own = sqlalchemy.Table("outbox", sqlalchemy.MetaData(), autoload_with=link)
    context = MigrationContext.configure(link, opts=dict(include_name=include_name))
    print(*(change[1].name for change in compare_metadata(context, own.metadata)))
"""
    assert python(tmp_path, "-c", script) == (0, "flights_delayed\n")


async def test_django_project_with_two_databases(source_of, tmp_path):
    main, orders = await source_of(), await source_of()
    script = f"""
import django, pytest, settings, unittest
settings.INSTALLED_APPS = ["walferry.django", "walferry.django.delayed"]
name = {await orders.value("SELECT current_database()")!r}
settings.DATABASES["orders"] = settings.default | dict(NAME=name)
django.setup()
from celery import Celery
from django.core.management import call_command
from django.db import router
from django.test import TestCase

class Router:
    def allow_migrate(self, alias, label, **hints):
        return alias == "orders" if label == "walferry" else None

router.routers = [Router()]
for alias in "default", "orders":
    call_command("migrate", database=alias)
    call_command("dumpdata", database=alias, all=True)
app = Celery(broker="memory://", amqp="walferry.celery:DelayedOutboxAMQP")
app.send_task("routed", countdown=60)

class Ambiguous(TestCase):
    databases = ["orders"]

    def runTest(self):
        with pytest.warns(match="using"):
            app.send_task("ambiguous", countdown=60)

router.routers = []
Ambiguous().runTest()
unittest.TestSuite([Ambiguous()]).debug()
"""
    code, output = python(tmp_path, "-c", script, SHOP_DATABASE=main.dsn)

    assert code == 0, output
    assert await main.value("SELECT to_regclass('outbox_delayed')") is None
    assert await orders.fetch("SELECT type FROM outbox_delayed") == [{"type": "routed"}]


async def test_sql_in_the_manual_works(shop):
    page = (ROOT / "docs" / "delayed.md").read_text()
    _grants, example, _reschedule, retry = re.findall(r"(?s)```sql\n(.*?)```", page)
    move = (ROOT / "examples" / "move_delayed.sql").read_text()
    schedule, delete = example.split("\n\n")

    await shop.execute(schedule + schedule + move + delete)
    assert not await shop.fetch(
        "SELECT id FROM outbox UNION SELECT id FROM outbox_delayed"
    )

    await shop.execute(
        schedule + "UPDATE outbox_delayed SET due_at = now(), due_error = 'x'"
    )
    await shop.execute(retry + move)
    assert await shop.fetch("SELECT type FROM outbox") == [{"type": "PaymentOverdue"}]


async def test_replacement_takes_the_current_default_of_an_added_column(shop):
    await shop.execute(
        """ALTER TABLE outbox_delayed ADD "Actor" text DEFAULT current_user"""
    )
    async with opened("psycopg", shop.dsn) as connection:
        remind(connection, delay=DAYS, name=NAME)
        connection.execute(
            """ALTER TABLE outbox_delayed ALTER "Actor" SET DEFAULT 'b'"""
        )
        remind(connection, delay=DAYS, name=NAME)

    assert await shop.value('SELECT array_agg("Actor") FROM outbox_delayed') == ["b"]
