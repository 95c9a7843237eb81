"""A service's tests see what their own transaction has emitted."""

import subprocess
import sys
lazy from pathlib import Path

import pytest
from dramatiq import Message as DramatiqMessage
from sqlalchemy import MetaData, create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from tests.services.shop import OUTBOX, make_app
from tests.services.transactions import LIBRARIES, opened, result
from walferry import Inbox, Message, UsageError, emit
from walferry.celery import tasks_in
from walferry.dramatiq import OutboxBroker
from walferry.sqlalchemy import outbox_table
from walferry.testing import assert_emitted, emitted
lazy from tests.servers.postgres import Source

pytestmark = pytest.mark.postgres


@pytest.mark.parametrize("library", LIBRARIES)
async def test_uncommitted_events_are_listed_in_order(
    database: Source, library: str
) -> None:
    async with opened(library, database.dsn) as connection:
        for number in range(20):
            await result(
                emit(connection, "order", number, "OrderPlaced", {"n": number})
            )
        await result(emit(connection, "order", 7, "OrderPaid", None))

        events = await result(emitted(connection))
        assert [event.key for event in events] == [*map(str, range(20)), "7"]
        event = await result(assert_emitted(connection, "OrderPlaced", key=7))
        assert event.payload == {"n": 7}
        with pytest.raises(
            AssertionError, match="expected 1 matching 'OrderPaid' event, found 0"
        ):
            await result(assert_emitted(connection, "OrderPaid", key=8))
        with pytest.raises(
            AssertionError, match="expected 1 matching 'OrderPlaced' event, found 20"
        ):
            await result(assert_emitted(connection, "OrderPlaced"))


def test_fixture_uses_the_tests_connection(database: Source, tmp_path: Path) -> None:
    """Run pytest in a project that only defines outbox_connection."""
    (tmp_path / "test_shop.py").write_text(f"""
import psycopg
import pytest
from walferry import emit

@pytest.fixture
def outbox_connection():
    with psycopg.connect({database.dsn!r}) as connection:
        yield connection
        connection.rollback()

def test_an_order(outbox, outbox_connection):
    emit(outbox_connection, "order", 1, "OrderPlaced", {{"total": 5}})
    assert outbox.assert_emitted("OrderPlaced").payload == {{"total": 5}}

@pytest.fixture
def order(outbox_connection):
    emit(outbox_connection, "order", 2, "OrderPlaced", None)
    outbox_connection.execute("INSERT INTO outbox VALUES (DEFAULT, 'a', '3', 'BySql')")
    outbox_connection.commit()

@pytest.mark.parametrize("repeat", range(2))
def test_that_commits(order, outbox, outbox_connection, repeat):
    assert sorted(event.key for event in outbox.events()) == ["2", "3"]
    outbox.clear()
    emit(outbox_connection, "order", 4, "OrderPlaced", None)
    assert [event.key for event in outbox.events()] == ["4"]

def test_nothing_is_left_of_the_test_before(outbox):
    assert outbox.events() == []
""")
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "walferry.pytest", tmp_path],
        cwd=tmp_path,
        env={"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert "4 passed" in done.stdout, done.stdout + done.stderr


async def test_tasks_that_an_async_session_has_not_flushed_are_found(database):
    broker = OutboxBroker(url="amqp://127.0.0.1:1", middleware=[])
    async with opened("SQLAlchemy async session", database.dsn) as session:
        with make_app("memory://", amqp=OUTBOX) as app, tasks_in(session):
            app.send_task("celery", [1], {"a": 2})
            broker.enqueue(DramatiqMessage("q", "dramatiq", (1,), {"a": 2}, {}))
            app.send_task("pickled", serializer="pickle")
        *tasks, pickled = await emitted(session)

    assert [(task.args, task.kwargs) for task in tasks] == [([1], {"a": 2})] * 2
    with pytest.raises(AttributeError, match="JSON"):
        _ = pickled.args


@pytest.mark.parametrize("has_table", [False, True])
@pytest.mark.parametrize("is_async", [False, True])
async def test_sqlalchemy_on_sqlite_records_events_and_tasks(
    tmp_path, is_async, has_table
):
    engine = create_engine(f"sqlite:///{tmp_path}/db")
    if has_table:
        outbox_table(MetaData()).create(engine)
    if is_async:
        engine.dispose()
        engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/db")
    session = (AsyncSession if is_async else Session)(engine)

    with make_app("memory://", amqp=OUTBOX) as app, tasks_in(session):
        for ending in (session.rollback, session.commit):
            await result(session.connection())
            app.send_task("mail", [1])
            await result(session.flush())
            event_id = await result(emit(session, "order", 1, "OrderPlaced", 12))
            await result(emit(session, "order", 1, "Avro", b"\xff"))
            assert await result(Inbox("billing").take(session, "a"))
            await result(ending())
    task, event, binary = await result(emitted(session))
    is_new = await result(Inbox("billing").take(session, "a"))
    await result(session.close())
    await result(engine.dispose())

    assert (task.args, event.id, event.payload) == ([1], str(event_id), 12)
    assert (binary.payload, is_new) == (b"\xff", False)


def test_inbox_on_sqlite_raises_a_handlers_error_instead_of_parking():
    engine, inbox = create_engine("sqlite://"), Inbox("billing")
    message = Message(headers=(("id", b"a"),))

    with pytest.raises(ZeroDivisionError):
        inbox.process(engine, message, lambda *_: 1 / 0)
    assert inbox.process(engine, message, lambda *_: None) == "applied"
    with pytest.raises(UsageError, match="requires Postgres"):
        inbox.parked(engine)
    engine.dispose()


async def test_json_text_warns_and_the_remedy_stores_an_object(database):
    async with opened("psycopg", database.dsn) as connection:
        with pytest.warns(UserWarning, match="encoded twice") as warned:
            await result(emit(connection, "order", 1, "Text", '{"total": 12}'))
        await result(emit(connection, "order", 2, "Bytes", b'{"total": 12}'))

    assert [warning.filename for warning in warned] == [__file__]
    rows = await database.fetch("SELECT payload FROM outbox ORDER BY aggregateid")
    assert [row["payload"] for row in rows] == ['{"total": 12}', {"total": 12}]


async def test_sent_event_does_not_count_as_a_second_task(database):
    async with opened("psycopg", database.dsn) as connection:
        with make_app("memory://", amqp=OUTBOX) as app:
            app.conf.task_send_sent_event = True
            app.send_task("mail", [1], outbox=connection)

        assert assert_emitted(connection, "mail").args == [1]
    assert await database.value("SELECT count(*) FROM outbox") == 2
