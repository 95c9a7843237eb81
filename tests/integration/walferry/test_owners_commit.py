"""A commit that bypasses a session stores no event or task without its change."""

import gc
from contextlib import nullcontext, suppress
from datetime import timedelta

import psycopg
import pytest
from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from tests.integration.walferry import test_flushing
from tests.integration.walferry.test_flushing import COUNT, EVENT, Order, change, types
from tests.services.shop import OUTBOX, make_app
from tests.services.transactions import uri
from walferry import Inbox, UsageError, emit, emit_many
from walferry.outbox import create_delayed_table, create_table
from walferry.testing import make_message

pytestmark = pytest.mark.postgres

engine, play = test_flushing.engine, test_flushing.play
STATE = "SELECT state FROM orders WHERE id = 1"


def refused():
    return pytest.raises(UsageError, match=r"session\.flush\(\)")


def send_task(session):
    with make_app("memory://", amqp=OUTBOX) as app:
        app.send_task("mail", outbox=session)


WRITES = [
    lambda session: emit(session, *EVENT),
    lambda session: emit_many(session, [EVENT]),
    lambda session: emit(session, *EVENT, delay=timedelta(hours=1)),
    send_task,
]
CHANGES = [
    lambda session: setattr(session.get(Order, 1), "state", "paid"),
    lambda session: session.delete(session.get(Order, 1)),
    lambda session: session.add(Order(id=3, state="new")),
]


async def test_commit_raises_until_the_session_has_flushed(database, play):
    await database.execute(create_delayed_table())
    both = text(
        "SELECT count(*) FROM (SELECT FROM outbox"
        " UNION ALL SELECT FROM outbox_delayed) AS one"
    )

    def work(outer):
        with outer.bind.connect() as connection:
            for write in WRITES:
                for make_change in CHANGES:
                    connection.begin()
                    with Session(connection) as session:
                        make_change(session)
                        write(session)
                    with refused():
                        connection.commit()
                    connection.rollback()
                    assert connection.scalar(both) == 0
                    connection.rollback()
            for number, write in enumerate(WRITES):
                with connection.begin(), Session(connection) as session:
                    session.get(Order, 1).state = str(number)
                    write(session)
                    session.flush()
            assert connection.scalar(both) == len(WRITES)

    await play(work)

    assert await database.value(STATE) == "3"


@pytest.mark.parametrize("then", ["drop", "savepoint", "insert", "other session"])
async def test_only_the_sessions_own_flush_allows_the_commit(database, engine, then):
    with refused(), engine.begin() as connection:
        change(Session(connection), "paid")
        if then == "drop":
            gc.collect()
        elif then == "savepoint":
            connection.begin_nested().rollback()
        elif then == "insert":
            connection.execute(text("SET LOCAL app.tenant = 'next'"))
        else:
            with Session(connection) as other, other.begin():
                other.get(Order, 2).state = "paid"
                emit(other, *EVENT)

    assert await types(database) == []


async def test_event_that_was_rolled_back_needs_no_flush(database, engine):
    with engine.begin() as connection:
        with Session(connection, join_transaction_mode="create_savepoint") as session:
            change(session, "closed")
        with suppress(ZeroDivisionError), connection.begin_nested():
            change(Session(connection, join_transaction_mode="rollback_only"), "failed")
            raise ZeroDivisionError
        emit(connection, *EVENT)

    assert await types(database) == ["Changed"]


async def test_session_outlives_the_owners_commits(database, engine):
    with engine.connect() as connection, Session(connection) as session:
        order = session.get(Order, 1)
        for name in "ab":
            connection.commit()
            order.state = name
            emit(session, "order", 1, name, {})
            session.flush()
        connection.commit()

    assert await types(database) == ["a", "b"]


@pytest.mark.parametrize("kind", ["event", "task"])
@pytest.mark.parametrize("then", ["nothing", "flush", "rollback"])
@pytest.mark.usefixtures("engine")
async def test_async_session_needs_its_flush(database, kind, then):
    bind = create_async_engine(
        uri(database.dsn, "postgresql+asyncpg"), poolclass=NullPool
    )
    with refused() if then == "nothing" else nullcontext():
        async with bind.begin() as connection, AsyncSession(connection) as session:
            nested = await session.begin_nested() if then == "rollback" else None
            session.add(Order(id=3, state="new"))
            if kind == "event":
                await emit(session, *EVENT)
            else:
                send_task(session)
            if nested:
                await nested.rollback()
            elif then == "flush":
                await session.flush()

    assert len(await types(database)) == (then == "flush")


async def test_inbox_parks_a_message_whose_handler_does_not_flush(database, engine):
    def handle(connection, _message):
        with Session(connection) as session:
            change(session, "paid")

    outcome = Inbox("orders", attempts=1).process(
        engine, make_message("Paid", {}), handle
    )

    assert (outcome, await types(database)) == ("parked", [])


@pytest.fixture
def preparing(private_postgres):
    """The address of a server that allows PREPARE TRANSACTION."""
    dsn = private_postgres(settings={"max_prepared_transactions": "2"}).dsn()
    with psycopg.connect(dsn) as connection:
        connection.execute(create_table())
        connection.execute("CREATE TABLE orders AS SELECT 1 AS id, 'new' AS state")
    return dsn


def test_two_phase_commit_follows_the_same_rules(preparing):
    for stored, driver in enumerate(["psycopg", "psycopg2"]):
        bind = create_engine(uri(preparing, f"postgresql+{driver}"), pool_size=1)
        for end in "prepare", "commit":
            with bind.connect() as connection:
                transaction = connection.begin_twophase()
                session = Session(connection)
                change(session, "flushed")
                session.flush()
                change(session, "unflushed")
                with refused():
                    getattr(transaction, end)()
            with bind.connect() as connection:  # the same one, from the pool
                assert connection.scalar(COUNT) == stored

        with Session(bind, twophase=True) as session, session.begin():
            session.expunge(change(session, "without a flush"))

        with bind.connect() as connection:
            assert connection.scalar(COUNT) == stored + 1
        bind.dispose()
