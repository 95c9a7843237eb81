"""With several engines, a row shares its change's transaction, or is rejected."""

# ruff: noqa: ARG002 - SQLAlchemy passes get_bind()'s arguments by name

import asyncio
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import timedelta

import psycopg
import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from sqlalchemy import NullPool, create_engine, event, select, update
from sqlalchemy.ext.asyncio import (
    async_scoped_session,
    async_sessionmaker,
    create_async_engine,
)
from sqlalchemy.ext.horizontal_shard import ShardedSession
from sqlalchemy.orm import (
    DeclarativeBase,
    Mapped,
    MappedAsDataclass,
    Session,
    mapped_column,
    scoped_session,
    sessionmaker,
)
from sqlalchemy.sql.dml import UpdateBase

from tests.services.shop import OUTBOX, make_app
from tests.services.transactions import result, uri
from walferry import Inbox, UsageError, cancel, emit, emit_many
from walferry.celery import tasks_in
from walferry.outbox import create_delayed_table
from walferry.testing import make_message
from walferry.transactions import complete, disconnect

pytestmark = pytest.mark.postgres

TABLES = """
CREATE TABLE orders (id int PRIMARY KEY, total int);
CREATE TABLE writes (name text, txid xid8 DEFAULT pg_current_xact_id());
CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN INSERT INTO writes VALUES (TG_TABLE_NAME); RETURN NULL; END';
""" + "".join(
    f"CREATE TRIGGER note AFTER INSERT OR UPDATE OR DELETE ON {table}"
    " FOR EACH ROW EXECUTE FUNCTION note();"
    for table in ("orders", "outbox", "outbox_delayed", "walferry_inbox")
)
RESET = "DELETE FROM orders; INSERT INTO orders VALUES (1, 1); DELETE FROM writes"
WRITES = "SELECT count(DISTINCT name), count(DISTINCT txid) FROM writes"
EVENT = "order", 1, "Changed", {}
LATER = timedelta(days=1)
APP = make_app("memory://", amqp=OUTBOX)


class Base(MappedAsDataclass, DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"

    id: Mapped[int] = mapped_column(primary_key=True)
    total: Mapped[int]


class Routing(Session):
    """Splits reads from writes, as SQLAlchemy's manual shows."""

    def get_bind(self, mapper=None, clause=None):
        is_write = self._flushing or isinstance(clause, UpdateBase)
        return self.info["main" if is_write else "other"]


class ByStatement(Session):
    def get_bind(self, mapper=None, clause=None):
        is_write = clause is None or isinstance(clause, UpdateBase)
        return self.info["main" if is_write else "other"]


class ByModel(Session):
    """Has the orders on a second engine, like Flask-SQLAlchemy's ``__bind_key__``."""

    def get_bind(self, mapper=None, clause=None):
        return self.info["other" if mapper and mapper.class_ is Order else "main"]


CHANGES = {
    "add": lambda session: session.add(Order(2, 1)),
    "update": lambda session: setattr(session.get(Order, 1), "total", 2),
    "delete": lambda session: session.delete(session.get(Order, 1)),
    "statement": lambda session: session.execute(update(Order).values(total=2)),
}
CALLS = {
    "emit": lambda given: emit(given, *EVENT),
    "emit_many": lambda given: emit_many(given, [EVENT]),
    "delay": lambda given: emit(given, *EVENT, delay=LATER),
    "cancel": lambda given: cancel(given, "reminder"),
    "task": lambda given: APP.send_task("a", outbox=given) and None,
}
SPLITS = {"routing": Routing, "by statement": ByStatement}
LAYOUTS = [*SPLITS, "by model", "binds", "binds to the default"]
KINDS = ["plain", "scoped", "async", "async scoped"]


@dataclass
class Engines:
    """Two engines for one database, so that a row on the wrong one would be stored."""

    dsn: str

    def __post_init__(self):
        url = uri(self.dsn, "postgresql+psycopg")
        self.sync = [create_engine(url) for _ in range(2)]
        self.asynchronous = [
            create_async_engine(url, poolclass=NullPool) for _ in range(2)
        ]

    def session(self, layout, kind="plain"):
        main, other = self.asynchronous if "async" in kind else self.sync
        options = {"bind": main, "binds": {Order: other if layout == "binds" else main}}
        if "binds" not in layout:
            main, other = (getattr(one, "sync_engine", one) for one in (main, other))
            name = "sync_session_class" if "async" in kind else "class_"
            options = {name: SPLITS.get(layout, ByModel)}
            options["info"] = {"main": main, "other": other}
        factory = (async_sessionmaker if "async" in kind else sessionmaker)(**options)
        if kind == "async scoped":
            return async_scoped_session(factory, asyncio.current_task)
        return scoped_session(factory) if kind == "scoped" else factory()


@pytest.fixture
async def engines(database):
    await database.execute(f"{create_delayed_table()};{TABLES};{RESET}")
    engines = Engines(database.dsn)
    yield engines
    for engine in engines.sync:
        engine.dispose()


@pytest.fixture
def observer(engines):
    with psycopg.connect(engines.dsn, autocommit=True) as connection:
        yield connection


async def write(session, change, call, *, flushes):
    own = session() if callable(session) else session
    try:
        await result(getattr(own, "run_sync", lambda one: one(own))(CHANGES[change]))
        if flushes:
            await result(session.flush())
        await result(CALLS[call](session))
        await result(session.commit())
    finally:
        await result(session.rollback())
        await result(session.close())


@settings(max_examples=100, suppress_health_check=list(HealthCheck))
@given(
    layout=st.sampled_from(LAYOUTS),
    kind=st.sampled_from(KINDS),
    change=st.sampled_from(list(CHANGES)),
    call=st.sampled_from(list(CALLS)),
    flushes=st.booleans(),
)
@example(layout="routing", kind="plain", change="add", call="emit", flushes=True)
@example(layout="binds", kind="async", change="update", call="task", flushes=False)
@example(layout="binds", kind="plain", change="statement", call="cancel", flushes=False)
def test_row_has_the_transaction_of_its_change(
    engines, observer, *, layout, kind, change, call, flushes
):
    emit(observer, *EVENT, delay=LATER, name="reminder", autocommit=True)
    observer.execute(RESET)
    writing = write(engines.session(layout, kind), change, call, flushes=flushes)
    is_elsewhere = layout in {"binds", "by model"}

    with ExitStack() as stack:
        if is_elsewhere:
            stack.enter_context(pytest.raises(UsageError, match="another engine"))
        asyncio.run(writing)

    assert observer.execute(WRITES).fetchone() == ((0, 0) if is_elsewhere else (2, 1))


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("name", ["mapper", "bind"])
def test_printed_remedy_shares_the_transaction(engines, observer, call, name):
    emit(observer, *EVENT, delay=LATER, name="reminder", autocommit=True)
    observer.execute(RESET)
    with engines.session("binds") as session, session.begin():
        CHANGES["update"](session)
        with pytest.raises(UsageError, match=f'"{name}"'):
            CALLS[call](session)

        session.flush()
        chosen = {name: Order if name == "mapper" else engines.sync[1]}
        CALLS[call](session.connection(bind_arguments=chosen))

    assert observer.execute(WRITES).fetchone() == (2, 1)


def test_session_may_read_on_another_engine(engines, observer):
    with engines.session("binds") as session, session.begin():
        order = session.get(Order, 1)
        order.total = 1
        emit(session, *EVENT)

    assert observer.execute(WRITES).fetchone() == (1, 1)


def test_session_may_write_on_both_engines(engines, observer):
    with engines.session("binds") as session, session.begin():
        session.execute(
            update(Order.__table__),
            {"total": 2},
            bind_arguments={"bind": engines.sync[0]},
        )
        session.add(Order(2, 1))
        emit(session, *EVENT)

    assert observer.execute(WRITES).fetchone() == (2, 2)


def test_expired_column_is_loaded_from_the_writer(engines, observer):
    with engines.session("routing") as session, session.begin():
        order = session.scalar(select(Order))
        order.total = Order.total + 5
        session.flush()
        emit(session, "order", 1, "Paid", order)

    stored = observer.execute("SELECT payload FROM outbox").fetchall()
    assert stored == [({"id": 1, "total": 6},)]


def test_task_after_a_savepoint_goes_to_the_writer(engines, observer):
    session = engines.session("routing")
    event.listen(session, "after_commit", lambda _: APP.send_task("a"), once=True)

    with session, session.begin(), tasks_in(session), session.begin_nested():
        session.add(Order(2, 1))

    assert observer.execute(WRITES).fetchone() == (2, 1)


def test_inbox_records_an_event_on_the_writer(engines, observer):
    with engines.session("routing") as session:
        Inbox("billing").process(
            session, make_message("Placed", {}), lambda *_: session.add(Order(2, 1))
        )

    assert observer.execute(WRITES).fetchone() == (2, 1)


def test_consumer_that_follows_a_failover_disconnects_the_writer(engines):
    before = engines.sync[0].pool

    with engines.session("routing") as session:
        complete(session, disconnect(session))

    assert engines.sync[0].pool is not before


def test_cancellation_cannot_commit_without_its_change(engines, observer):
    emit(observer, *EVENT, delay=LATER, name="reminder", autocommit=True)
    observer.execute(RESET)
    with engines.sync[0].connect() as connection, Session(connection) as session:
        connection.begin()
        CHANGES["update"](session)
        cancel(session, "reminder")

        with pytest.raises(UsageError, match="flush"):
            connection.commit()

    assert observer.execute(WRITES).fetchone() == (0, 0)


def test_sharded_session_with_a_default_shard(engines, observer):
    class WithDefault(ShardedSession):
        def get_bind(self, mapper=None, *, shard_id=None, **options):
            shard_id = shard_id if mapper else "even"
            return super().get_bind(mapper, shard_id=shard_id, **options)

    with WithDefault(
        shards=dict(zip(("even", "odd"), engines.sync, strict=True)),
        shard_chooser=lambda _mapper, order, **_: "odd" if order.id % 2 else "even",
        identity_chooser=lambda *_, **__: ["even", "odd"],
        execute_chooser=lambda _context: ["even", "odd"],
    ) as session:
        session.add(Order(2, 1))
        emit(session, *EVENT)
        session.commit()

    assert observer.execute(WRITES).fetchone() == (2, 1)
