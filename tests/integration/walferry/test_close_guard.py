"""A task or event that follows the commit is never discarded silently."""

import subprocess
import sys
from contextlib import closing, contextmanager, nullcontext, suppress
from typing import Annotated

import httpx
import psycopg
import psycopg2
import pytest
from dramatiq import Message
from fastapi import Depends, FastAPI, HTTPException
from flask import Flask, abort
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from tests.services.shop import OUTBOX, make_app
from tests.services.transactions import opened, result, uri
from walferry import NoTransaction, emit
from walferry.asgi import TasksMiddleware
from walferry.celery import tasks_in
from walferry.dramatiq import OutboxBroker
from walferry.testing import emitted

pytestmark = pytest.mark.postgres
STORED = "SELECT count(*) FROM outbox"


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)


@pytest.fixture
async def engine(database):
    await database.execute("CREATE TABLE orders (id serial PRIMARY KEY)")
    return create_engine(uri(database.dsn, "postgresql+psycopg"), poolclass=NullPool)


@pytest.fixture
def task():
    with make_app("memory://", amqp=OUTBOX) as app:
        yield lambda order_id, **options: app.send_task("mail", [order_id], **options)


def commit_order(session):
    session.add(order := Order())
    session.commit()
    return order


@contextmanager
def logs_an_error(caplog):
    caplog.clear()
    yield
    levels = [one.levelname for one in caplog.records if one.name == "walferry"]
    assert levels == ["ERROR"]


async def post(dependency, endpoint):
    api = FastAPI()
    api.add_middleware(TasksMiddleware)

    @api.post("/")
    def place(connection: Annotated[object, Depends(dependency)]):
        endpoint(connection)

    async with httpx.AsyncClient(transport=httpx.ASGITransport(api)) as http:
        return await http.post("http://test/")


async def test_uncommitted_task_sent_after_an_endpoint_commits_raises_on_close(
    database, engine, task
):
    def dependency():
        with Session(engine) as session, tasks_in(session):
            yield session

    def endpoint(session):
        order = commit_order(session)
        task(order.id)
        emit(session, "order", order.id, "Placed", {})

    with pytest.raises(NoTransaction, match="discarded"):
        await post(dependency, endpoint)
    assert await database.value(STORED) == 0


def test_uncommitted_task_raises_on_close_despite_a_no_op_attribute_write(engine, task):
    session = Session(engine)
    with tasks_in(session):
        order = commit_order(session)
        task(order_id := order.id)
        order.id = order_id

    with pytest.raises(NoTransaction):
        session.close()


async def test_task_of_an_abandoned_write_is_never_stored(database, engine, task):
    session = Session(engine)
    with tasks_in(session):
        earlier = commit_order(session)
        session.add(abandoned := Order(id=earlier.id + 1))
        task(abandoned.id)
        session.expunge(abandoned)
    with suppress(NoTransaction):
        session.close()
    assert await database.value(STORED) == 0


def test_closing_does_not_raise_for_rows_that_a_test_has_inspected(engine, task):
    with Session(engine) as session, tasks_in(session):
        task(commit_order(session).id)
        assert len(emitted(session)) == 1


async def test_dramatiq_message_after_the_commit_raises(database, engine):
    broker = OutboxBroker(url="amqp://127.0.0.1:1", middleware=[])
    with pytest.raises(NoTransaction), Session(engine) as session, tasks_in(session):
        broker.enqueue(Message("q", "mail", (commit_order(session).id,), {}, {}))
    assert await database.value(STORED) == 0


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("ending", "stored"),
    [("close", 0), ("commit", 1), ("rollback", 0), ("raise", 0)],
)
async def test_session_closed_after_the_scope_stores_tasks_only_if_committed(
    database, engine, task, is_async, ending, stored
):
    async def work(session):
        with tasks_in(session):
            session.add(order := Order())
            await result(session.commit())
            await result(session.refresh(order))
            task(order.id)
        if ending == "raise":
            raise ZeroDivisionError
        if ending != "close":
            await result(getattr(session, ending)())

    error = {"raise": ZeroDivisionError, "close": NoTransaction}.get(ending)
    with pytest.raises(error) if error else nullcontext():
        if is_async:
            url = uri(database.dsn, "postgresql+asyncpg")
            async with AsyncSession(
                create_async_engine(url, poolclass=NullPool)
            ) as own:
                await work(own)
        else:
            with Session(engine) as own:
                await work(own)

    assert await database.value(STORED) == stored
    assert await database.value("SELECT count(*) FROM orders") == 1


def test_without_a_scope_closing_the_session_logs_an_error(engine, task, caplog):
    for send in (
        lambda session, order: task(order.id, outbox=session),
        lambda session, order: emit(session, "order", order.id, "Placed", {}),
    ):
        session = Session(engine)
        send(session, order := commit_order(session))
        with logs_an_error(caplog):
            session.close()
        assert order not in session


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("is_flushed", [False, True])
@pytest.mark.parametrize("kind", ["task", "event"])
async def test_uncommitted_task_is_reported_despite_an_unrelated_write(
    database, engine, task, is_async, is_flushed, kind
):
    session = Session(engine)
    if is_async:
        url = uri(database.dsn, "postgresql+asyncpg")
        session = AsyncSession(create_async_engine(url, poolclass=NullPool))
    session.add(Order())
    await result(session.commit())
    session.add(Order())
    await result(session.flush() if is_flushed else session.connection())
    with tasks_in(session):
        if kind == "task":
            task(1)
        else:
            await result(emit(session, "order", 1, "Placed", {}))

    with pytest.raises(NoTransaction, match="discarded"):
        await result(session.close())
    assert await database.value(STORED) == 0


async def test_deliberate_rollback_is_not_reported(database, engine, task, caplog):
    with Session(engine) as session, tasks_in(session):
        session.execute(text("INSERT INTO orders DEFAULT VALUES"))
        task(1)
    with Session(engine) as session, tasks_in(session):
        order = commit_order(session)
        with suppress(ZeroDivisionError), session.begin_nested():
            task(order.id)
            raise ZeroDivisionError
    with Session(engine) as session:
        session.add(Order())
        emit(session, "order", 1, "Placed", {})
    with Session(engine) as session:
        emit(session, "order", commit_order(session).id, "Placed", {})
        session.rollback()
    assert [one for one in caplog.records if one.name == "walferry"] == []
    assert await database.value(STORED) == 0


async def test_session_bound_to_a_connection_relies_on_the_connections_commit(
    database, engine, task
):
    with engine.begin() as connection, Session(connection) as own, tasks_in(own):
        own.execute(text("SELECT 1"))
        task(1)
    assert await database.value(STORED) == 1


@pytest.mark.parametrize("scope", [tasks_in, nullcontext])
async def test_closing_a_connection_is_reported(database, engine, task, scope, caplog):
    def reported():
        if scope is tasks_in:
            return pytest.raises(NoTransaction, match="discarded")
        return logs_an_error(caplog)

    connections = [
        engine.connect(),
        psycopg.connect(database.dsn),
        await psycopg.AsyncConnection.connect(database.dsn),
    ]
    for connection in connections:
        with scope(connection):
            await result(emit(connection, "order", 1, "Placed", {}))
        with reported():
            await result(connection.close())
        assert connection.closed

    async with opened("Django", database.dsn, begin=False) as connection:
        connection.set_autocommit(False)
        connection.cursor().execute("SELECT 1")
        with scope(connection):
            task(1)
        with reported():
            connection.close()


@pytest.mark.parametrize("ending", ["close", "commit", "rollback"])
async def test_middleware_raises_if_closing_psycopg2_has_discarded_a_task(
    database, task, ending
):
    def dependency():
        with closing(psycopg2.connect(database.dsn)) as connection:
            with tasks_in(connection):
                yield connection
            getattr(connection, ending)()

    with pytest.raises(NoTransaction) if ending == "close" else nullcontext():
        await post(dependency, lambda _connection: task(1))
    assert await database.value(STORED) == (ending == "commit")


def test_psycopg2_outside_a_request_logs_a_warning(database, task, caplog):
    with closing(psycopg2.connect(database.dsn)) as connection, tasks_in(connection):
        task(1)
    assert [one.levelname for one in caplog.records if one.name == "walferry"] == [
        "WARNING"
    ]


@pytest.mark.parametrize("scope", [tasks_in, nullcontext])
async def test_error_handled_before_a_middleware_closes_keeps_its_response(
    engine, scope, caplog
):
    api, session = FastAPI(), Session(engine)

    @api.middleware("http")
    async def with_session(request, call_next):
        with session, scope(session):
            return await call_next(request)

    @api.post("/")
    def place():
        emit(session, "order", commit_order(session).id, "Placed", {})
        raise HTTPException(409)

    async with httpx.AsyncClient(transport=httpx.ASGITransport(api)) as http:
        with logs_an_error(caplog):
            assert (await http.post("http://test/")).status_code == 409


@pytest.mark.parametrize("scope", [tasks_in, nullcontext])
def test_error_handled_before_flasks_teardown_keeps_its_response(engine, scope, caplog):
    api = Flask("shop")
    api.config["SQLALCHEMY_DATABASE_URI"] = engine.url
    db = SQLAlchemy(api, engine_options={"poolclass": NullPool})

    @api.post("/")
    def place():
        with scope(db.session):
            emit(db.session, "order", commit_order(db.session).id, "Placed", {})
        abort(409)

    with logs_an_error(caplog):
        assert api.test_client().post("/").status_code == 409


FIRST_USE = """
import sys, threading
{first}
from sqlalchemy import create_engine, event, text
from sqlalchemy.orm import sessionmaker

sessions = sessionmaker(create_engine(sys.argv[1]))

def emit_in(session):
    from walferry import emit
    emit(session, "order", 1, "Placed", dict())

def other_request():
    with sessions.begin() as session:
        emit_in(session)

@event.listens_for(sessions, "after_commit")
def clear_cache(session):
    if session.info:
        thread = threading.Thread(target=other_request)
        thread.start()
        thread.join()

with sessions(info=dict(is_slow=True)) as session:
    session.commit()
with sessions() as session:
    session.commit()
    session.execute(text("INSERT INTO orders DEFAULT VALUES"))
    emit_in(session)
"""


@pytest.mark.parametrize("first", ["import walferry", ""], ids=["early", "late"])
def test_first_event_of_a_process_disturbs_no_other_commit(engine, first):
    url = engine.url.render_as_string(hide_password=False)
    command = [sys.executable, "-c", FIRST_USE.format(first=first), url]

    done = subprocess.run(
        command, capture_output=True, text=True, timeout=60, check=False
    )

    assert done.returncode == 0, done.stderr
    assert "discarded" in done.stderr  # later sessions' commits are still noticed
