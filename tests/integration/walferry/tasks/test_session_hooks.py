"""A task from a SQLAlchemy hook joins the transaction, or follows its commit."""

from contextlib import asynccontextmanager, nullcontext, suppress

import pytest
from sqlalchemy import NullPool, create_engine, event
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from tests.services.shop import OUTBOX, make_app
from tests.services.transactions import result, uri
from walferry import NoTransaction
from walferry.celery import tasks_in

pytestmark = pytest.mark.postgres


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    total: Mapped[int]


@asynccontextmanager
async def entered(manager):
    if hasattr(manager, "__aenter__"):
        async with manager:
            yield
    else:
        with manager:
            yield


@pytest.fixture(params=["sync", "async"])
async def session(request, database):
    await database.execute(
        "CREATE TABLE orders (id serial, total int NOT NULL UNIQUE INITIALLY DEFERRED)"
    )
    if request.param == "sync":
        url = uri(database.dsn, "postgresql+psycopg")
        made = Session(create_engine(url, poolclass=NullPool))
    else:
        url = uri(database.dsn, "postgresql+asyncpg")
        made = AsyncSession(create_async_engine(url, poolclass=NullPool))
    async with entered(made):
        yield made


@pytest.fixture
def app(topic):
    with make_app("memory://", topic, amqp=OUTBOX) as made:
        yield made


@pytest.fixture
def send_on(app, session):
    listening = []

    def send(*_arguments):
        app.send_task("mail")

    def listen(hook):
        own = getattr(session, "sync_session", session)
        listening.append(target := (Order if hook == "after_insert" else own, hook))
        event.listen(*target, send)

    yield listen
    for target in listening:
        event.remove(*target, send)


@pytest.fixture
def sent(app, database, topic):
    async def count():
        """Return how many tasks are in the outbox, and how many in the broker."""
        with app.connection_for_read() as broker:
            direct = broker.default_channel.queue_declare(topic).message_count
        return await database.value("SELECT count(*) FROM outbox"), direct

    return count


@pytest.mark.parametrize(
    "hook", ["before_commit", "before_flush", "after_insert", "after_flush"]
)
async def test_task_from_the_commits_hook_shares_its_fate(session, send_on, sent, hook):
    send_on(hook)
    for _ in range(2):  # the second order is a duplicate, and fails at the commit
        with suppress(IntegrityError):
            async with entered(session.begin()):
                with tasks_in(session):
                    session.add(Order(total=1))
    assert await sent() == (1, 0)


async def test_task_from_a_flush_inside_the_scope_is_stored(session, send_on, sent):
    send_on("after_insert")
    with tasks_in(session):
        session.add(Order(total=1))
        await result(session.commit())
    assert await sent() == (1, 0)


async def test_only_hooks_of_the_same_transaction_outlast_the_scope(
    session, app, send_on, sent
):
    async with entered(session.begin()):
        with tasks_in(session):
            pass
        app.send_task("mail")
    send_on("after_insert")
    async with entered(session.begin()):
        session.add(Order(total=1))
    assert await sent() == (0, 2)


@pytest.mark.parametrize("is_strict", [False, True])
@pytest.mark.parametrize("commits_in_scope", [False, True])
async def test_task_from_after_commit_is_outside_the_transaction(
    session, app, send_on, sent, is_strict, commits_in_scope
):
    app.amqp.strict = is_strict
    send_on("after_commit")
    with pytest.raises(NoTransaction) if is_strict else nullcontext():
        with tasks_in(session):
            session.add(Order(total=1))
            if commits_in_scope:
                await result(session.commit())
        if not commits_in_scope:
            await result(session.commit())
    assert await sent() == (0, 0 if is_strict else 1)


async def test_task_from_a_savepoints_commit_joins_the_outer_transaction(
    session, send_on, sent
):
    send_on("after_commit")
    for ending in (session.rollback, session.commit):
        with tasks_in(session):
            async with entered(session.begin_nested()):
                session.add(Order(total=1))
        await result(ending())
    assert await sent() == (1, 1)


async def test_task_after_a_failed_flush_raises(session, app):
    with tasks_in(session):
        session.add(Order(total=None))
        with pytest.raises(IntegrityError):
            await result(session.flush())
        with pytest.raises(NoTransaction):
            app.send_task("mail")
