"""When process() returns, the message is applied or parked, and that is committed."""

import asyncio
import threading
from contextlib import AsyncExitStack, closing, suppress
from functools import wraps
from types import SimpleNamespace

import asyncpg
import psycopg
import psycopg2
import pytest
from django.db import DatabaseError, connections
from django.db.transaction import atomic
from pika import BasicProperties
from psycopg_pool import AsyncConnectionPool, ConnectionPool
from sqlalchemy import NullPool, create_engine, orm
from sqlalchemy.ext import asyncio as aio

from tests.services.transactions import known_to_django, result, uri
from walferry import Inbox, Message, PermanentError, TransientError, UsageError, emit
from walferry.connections import Query
from walferry.outbox import create_table
from walferry.transactions import ask, complete

pytestmark = pytest.mark.postgres
INBOX = Inbox("billing", attempts=1)
TERMINATE = "SELECT pg_terminate_backend(pg_backend_pid())"
APPLIED = "SELECT array_agg(type ORDER BY seq) FROM outbox"


def engine(dsn):
    return create_engine(uri(dsn, "postgresql+psycopg2"), poolclass=NullPool)


def async_engine(dsn):
    return aio.create_async_engine(uri(dsn, "postgresql+asyncpg"), poolclass=NullPool)


async def async_pool(dsn):
    pool = AsyncConnectionPool(dsn, min_size=2, timeout=0.5, open=False)
    await pool.open(wait=True)
    return pool


def sync_pool(dsn):
    pool = ConnectionPool(dsn, min_size=2, timeout=0.5, open=False)
    pool.open(wait=True)
    return pool


DATABASES = {
    "psycopg pool": sync_pool,
    "async psycopg pool": async_pool,
    "psycopg": psycopg.connect,
    "psycopg async": psycopg.AsyncConnection.connect,
    "psycopg2": psycopg2.connect,
    "asyncpg": lambda dsn: asyncpg.connect(uri(dsn)),
    "asyncpg pool": lambda dsn: asyncpg.create_pool(uri(dsn), min_size=1),
    "engine": engine,
    "connection": lambda dsn: engine(dsn).connect(),
    "session": lambda dsn: orm.Session(engine(dsn)),
    "sessionmaker": lambda dsn: orm.sessionmaker(engine(dsn)),
    "scoped": lambda dsn: orm.scoped_session(orm.sessionmaker(engine(dsn))),
    "async engine": async_engine,
    "async connection": lambda dsn: async_engine(dsn).connect(),
    "async session": lambda dsn: aio.AsyncSession(async_engine(dsn)),
    "async sessionmaker": lambda dsn: aio.async_sessionmaker(async_engine(dsn)),
    "async scoped": lambda dsn: aio.async_scoped_session(
        aio.async_sessionmaker(async_engine(dsn)), int
    ),
}


@pytest.fixture(params=[*DATABASES, "Django", "Django without autocommit"])
async def any_db(request, database, monkeypatch):
    async with AsyncExitStack() as stack:
        if request.param in DATABASES:
            opened = await result(DATABASES[request.param](database.dsn))
        else:
            # Older asgiref gives this fixture's task other connections than the test's.
            monkeypatch.setattr(connections, "_connections", threading.local())
            opened = connections[stack.enter_context(known_to_django(database.dsn))]
            opened.set_autocommit(request.param == "Django")
        yield opened
        if hasattr(opened, "close"):
            await result(opened.close())


@pytest.fixture
def db(database):
    with closing(psycopg.connect(database.dsn)) as connection:
        yield connection


def event(name):
    """The first letter of the name is the key."""
    return Message(headers=(("id", name.encode()),), ordered_by=name[0])


def apply(connection, message, table="outbox"):
    return emit(connection, "effect", 1, message.header("id"), None, table=table)


def fail(connection, message):
    return apply(connection, message, "missing")


async def test_process_applies_deduplicates_parks_and_retries_messages(
    database, any_db
):
    inbox = Inbox("billing", attempts=2)
    steps = [("a1", apply), ("a1", apply), ("a2", fail), ("a3", apply), ("b1", apply)]

    outcomes = [
        await result(inbox.process(any_db, event(name), handler, retry_delay_s=0))
        for name, handler in steps
    ]

    assert outcomes == ["applied", "duplicate", "parked", "parked", "applied"]
    assert await result(inbox.retry_parked(any_db, fail)) == 0
    # Neither of these may leave a transaction open.
    assert not await result(inbox.failed(any_db, event("c1"), "no"))
    assert [one.attempts for one in await result(inbox.parked(any_db))] == [3, 0]
    assert await result(inbox.retry_parked(any_db, apply)) == 2
    assert await database.value(APPLIED) == ["a1", "b1", "a2", "a3"]


def swallow_error(connection, message):
    with suppress(psycopg.Error):
        fail(connection, message)


def raise_rollback(_connection, _message):
    raise psycopg.Rollback


def roll_back(connection, _message):
    connection.execute("ROLLBACK")


@pytest.mark.parametrize("handler", [swallow_error, raise_rollback, roll_back])
def test_handler_that_silently_loses_its_transaction_counts_as_failed(db, handler):
    assert INBOX.process(db, event("a"), handler) == "parked"
    assert INBOX.retry_parked(db, apply) == 1


def statements(any_db, *scripts):
    """Return a handler that applies the event and then runs the next script.

    An error in a statement that starts with ``?`` is swallowed.
    """
    scripts = iter(scripts)

    def execute(sql):
        yield Query(sql, has_rows=False)

    async def work(connection, message):
        await result(apply(connection, message))
        for sql in next(scripts, []):
            with suppress(Exception if sql[0] == "?" else ()):
                await ask(connection, execute(sql.lstrip("?")), autocommit=True)

    return lambda connection, message: complete(any_db, work(connection, message))


def raising(sqlstate):
    return f"DO 'BEGIN RAISE SQLSTATE ''{sqlstate}''; END'"


async def test_half_applied_event_is_never_reported_as_applied_or_duplicate(
    database, any_db
):
    def process(name, *script):
        return result(INBOX.process(any_db, event(name), statements(any_db, script)))

    with pytest.raises(UsageError, match="remove its commit"):
        await process("a", "COMMIT", "SELECT 1 / 0")
    if hasattr(any_db, "in_atomic_block"):  # Django chains the swallowed error
        with pytest.raises(UsageError, match="remove its commit"):
            await process("b", "?COMMIT", "SELECT 1")
        assert await process("b", "SELECT 1 / 0") == "parked"
    else:
        assert await process("b", "?COMMIT", "SELECT 1") == "parked"
    assert await process("c", "ROLLBACK", "BEGIN") == "parked"
    assert await process("d", "?SELECT 1 / 0") == "parked"
    assert await database.value(APPLIED) is None

    def recover_with_atomic(connection, message):
        apply(connection, message)
        with suppress(DatabaseError), atomic(using=connection.alias):
            fail(connection, message)

    if hasattr(any_db, "in_atomic_block"):  # only atomic() clears Django's error flag
        assert INBOX.process(any_db, event("a"), recover_with_atomic) == "applied"
    else:
        script = "SAVEPOINT s", "?SELECT 1 / 0", "ROLLBACK TO s"
        assert await process("a", *script) == "applied"
    assert await result(INBOX.retry_parked(any_db, apply)) == 3
    assert await database.value(APPLIED) == ["a", "b", "c", "d"]


@pytest.mark.parametrize(
    "any_db", ["psycopg2", "sessionmaker", "engine"], indirect=True
)
def test_handler_that_commits_is_reported_and_rolled_back(any_db):
    with pytest.raises(UsageError, match="remove its commit"):
        INBOX.process(any_db, event("a"), lambda connection, _: connection.commit())
    assert INBOX.process(any_db, event("a"), apply) == "applied"


async def test_transient_errors_do_not_count_as_attempts(database, any_db):
    handler = statements(any_db, [raising("55P03")], [raising("40P01")])

    outcome = await result(INBOX.process(any_db, event("a"), handler, retry_delay_s=0))

    assert outcome == "applied"
    assert await database.value(APPLIED) == ["a"]


@pytest.mark.parametrize(
    "any_db", ["asyncpg pool", "engine", "async sessionmaker", "Django"], indirect=True
)
async def test_lost_connection_is_replaced(database, any_db):
    handler = statements(any_db, [TERMINATE])

    outcome = await result(INBOX.process(any_db, event("a"), handler, retry_delay_s=0))

    assert outcome == "applied"
    assert await database.value(APPLIED) == ["a"]


@pytest.mark.parametrize("any_db", ["Django"], indirect=True)
async def test_lost_connection_to_another_django_database_is_replaced(
    any_db, source_of
):
    queries = iter([TERMINATE])

    def handler(_connection, _message):
        with connections[replica].cursor() as cursor:
            cursor.execute(next(queries, "SELECT 1"))

    with known_to_django((await source_of()).dsn) as replica:
        outcome = INBOX.process(
            any_db, event("a"), handler, retry_delay_s=0, transient_timeout_s=10
        )

    assert outcome == "applied"


@pytest.mark.parametrize("any_db", ["psycopg", "psycopg2", "asyncpg"], indirect=True)
@pytest.mark.parametrize("script", [TERMINATE, f"?{TERMINATE}"])
async def test_lost_connection_raises_if_it_cannot_be_replaced(
    database, any_db, db, script
):
    with pytest.raises(Exception, match="connection"):
        await result(INBOX.process(any_db, event("a"), statements(any_db, [script])))
    assert INBOX.process(db, event("a"), apply) == "applied"
    assert await database.value(APPLIED) == ["a"]


def test_table_lock_raises_at_the_time_limit_and_parks_nothing(database, db):
    db.execute("SET lock_timeout = '10ms'")
    db.commit()
    with psycopg.connect(database.dsn) as migration:
        migration.execute("LOCK outbox")
        with pytest.raises(psycopg.errors.LockNotAvailable):
            INBOX.process(db, event("a"), apply, transient_timeout_s=0.2)
    assert INBOX.process(db, event("a"), apply) == "applied"


@pytest.mark.parametrize("wrapping", ["implicit", "from None", "second query"])
def test_wrapped_lock_timeout_does_not_count_as_an_attempt(db, wrapping):
    scripts = [raising("55P03"), "SELECT"]

    def handler(connection, _message):
        try:
            connection.execute(scripts.pop(0))
        except psycopg.Error:
            if wrapping == "from None":
                raise LookupError from None
            if wrapping == "second query":
                connection.execute("SELECT")
            raise LookupError  # noqa: B904

    assert INBOX.process(db, event("a"), handler, retry_delay_s=0) == "applied"


def test_error_being_handled_by_the_caller_does_not_make_a_failure_transient(db):
    try:
        db.execute(raising("55P03"))
    except psycopg.Error:
        db.rollback()
        assert INBOX.process(db, event("a"), fail, transient_timeout_s=0) == "parked"


def test_handler_marks_errors_as_transient_or_permanent(db):
    inbox = Inbox("billing", attempts=2)
    errors = [TransientError(), TransientError(), PermanentError(), TransientError()]

    def handler(_connection, _message):
        raise errors.pop(0) from psycopg.errors.LockNotAvailable()

    assert inbox.process(db, event("a"), handler, retry_delay_s=0) == "parked"
    assert inbox.retry_parked(db, handler) == 0
    assert not INBOX.failed(db, event("b"), TransientError())
    assert inbox.failed(db, event("c"), PermanentError())
    parked = [(one.event_id, one.attempts) for one in inbox.parked(db)]
    assert (parked, errors) == ([("a", 1), ("c", 1)], [])


async def asynchronous(_connection, _message):
    pass


def generator(_connection, _message):
    yield


@pytest.mark.parametrize("handler", [asynchronous, generator])
def test_handler_that_would_never_run_is_rejected(db, handler):
    with pytest.raises(UsageError, match="the handler"):
        INBOX.process(db, event("a"), handler)
    assert INBOX.process(db, event("a"), apply) == "applied"


def test_open_transaction_is_rejected(db):
    db.execute("SELECT")
    with pytest.raises(UsageError, match="already in a transaction"):
        INBOX.process(db, event("a"), apply)


def test_message_that_cannot_be_parked_intact_is_rejected(db):
    record = SimpleNamespace(
        topic="t", partition=0, offset=0, key=None, value=object(), headers={"id": "a"}
    )
    with pytest.raises(UsageError, match="whole message"):
        INBOX.process(db, record.headers, apply)
    with pytest.raises(UsageError, match="deserializer"):
        INBOX.process(db, record, apply)
    with pytest.raises(UsageError, match="deserializer"):
        INBOX.failed(db, record, "no")
    assert INBOX.take(db, record)


async def test_retry_drains_events_that_arrive_meanwhile(database, db):
    for name in ("a1", "b1"):
        INBOX.process(db, event(name), fail)
    with psycopg.connect(database.dsn) as consumer:

        def handler(connection, message):
            if message.event_id == "a1":
                assert INBOX.process(consumer, event("b2"), apply) == "parked"
            apply(connection, message)

        assert INBOX.retry_parked(db, handler) == 3
    assert await database.value(APPLIED) == ["a1", "b1", "b2"]


def test_new_event_reads_no_parked_rows_of_other_keys(db):
    def count_reads():
        query = (
            "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables"
            " WHERE relname = 'walferry_inbox_failed'"
        )
        reads.extend(db.execute(query).fetchone())

    reads, db.autocommit = [], True
    for number in range(20):  # caches a plan while nothing is parked
        INBOX.process(db, event(f"a{number}"), apply)
    INBOX.failed(db, event("b1"), "no")

    with db.transaction():
        count_reads()
        assert INBOX.take(db, event("c1"))
        count_reads()

    assert reads[0] == reads[1]


def test_parked_list_includes_other_keys_when_one_key_has_many_events(db):
    for name in ("a1", "a2", "a3", "b1"):
        INBOX.process(db, event(name), fail)
    assert [one.event_id for one in INBOX.parked(db, 3)] == ["a1", "a2", "b1"]


def delivery(routing_key):
    headers = {"id": routing_key, "type": routing_key.split(".")[1], "cdc.key": "1"}
    return (
        SimpleNamespace(routing_key=routing_key),
        BasicProperties(headers=headers),
        b"",
    )


def test_rabbitmq_parks_by_aggregate_and_honors_rows_with_the_old_ordering_key(db):
    INBOX.process(db, delivery("order.Placed"), fail)

    assert INBOX.process(db, delivery("customer.Created"), apply) == "applied"
    assert INBOX.process(db, delivery("order.Paid"), apply) == "parked"

    db.execute("UPDATE walferry_inbox_failed SET ordered_by = '1'")  # as in 0.1.0
    db.commit()
    assert INBOX.process(db, delivery("order.Shipped"), apply) == "parked"
    assert not INBOX.take(db, INBOX.parked(db)[-1])
    db.commit()
    assert INBOX.retry_parked(db, apply) == 3


def test_id_function_may_return_a_number(db):
    inbox = Inbox("billing", id_of=lambda _message: 17)

    assert [inbox.take(db, event(name)) for name in "ab"] == [True, False]


def test_custom_key_function_decides_which_messages_stay_in_order(db):
    inbox = Inbox("billing", attempts=1, key_of=lambda one: one.header("id")[1])
    inbox.process(db, event("a1"), fail)

    assert inbox.process(db, event("b1"), apply) == "parked"
    assert inbox.process(db, event("a2"), apply) == "applied"


async def test_batch_is_one_transaction_or_has_the_outcomes_of_process(
    database, any_db
):
    def handler(connection, message):
        return (fail if message.id == "b2" else apply)(connection, message)

    async def outcomes(names):
        batch = map(event, names.split())
        return " ".join(await result(INBOX.process_many(any_db, batch, handler)))

    assert await outcomes("b1 a1 b1") == "applied applied duplicate"
    assert await database.value("SELECT count(DISTINCT xmin::text) FROM outbox") == 1
    assert await outcomes("a2 b2 b3 a3") == "applied parked parked applied"
    assert await outcomes("a3 b4 b2 a4") == "duplicate parked parked applied"
    assert [one.attempts for one in await result(INBOX.parked(any_db))] == [1, 0, 0]
    await database.execute("UPDATE walferry_inbox_failed SET failed_at = '2000-01-01'")
    assert await result(INBOX.retry_due(any_db, apply)) == 3
    assert " ".join(await database.value(APPLIED)) == "b1 a1 a2 a3 a4 b2 b3 b4"


def test_rollback_in_a_batch_does_not_apply_the_next_event_twice(db):
    db.autocommit = True
    db.execute("CREATE TABLE effect ()")
    scripts = {"a": "ROLLBACK", "b": "INSERT INTO effect DEFAULT VALUES"}

    INBOX.process_many(db, map(event, "ab"), lambda c, e: c.execute(scripts[e.id]))

    assert db.execute("SELECT count(*) FROM effect").fetchone() == (1,)


def test_handler_in_a_batch_sees_the_objects_that_earlier_ones_added(database, db):
    class Effect(orm.declarative_base()):
        __tablename__ = "effect"
        id: orm.Mapped[str] = orm.mapped_column(primary_key=True)

    def handler(session, message):
        seen.append(session.query(Effect).count())
        session.add(Effect(id=message.id))

    seen, sessions = [], orm.sessionmaker(engine(database.dsn), autoflush=False)
    db.execute("CREATE TABLE effect (id text); COMMIT")

    INBOX.process_many(sessions, map(event, "ab"), handler)

    assert seen == [0, 1]


@pytest.mark.parametrize(
    ("options", "expected"), [({}, [1, 2, 4, 8, 10]), ({"retry_delay_s": 3}, [3] * 5)]
)
def test_retries_back_off_unless_a_delay_is_given(db, monkeypatch, options, expected):
    waits = []
    with monkeypatch.context() as patch:
        patch.setattr("time.sleep", waits.append)
        Inbox("billing", attempts=6).process(db, event("a"), fail, **options)

    assert waits == expected


def decorated(function, *extra):
    return wraps(function)(lambda *given: function(*given, *extra))


@pytest.mark.parametrize(
    "handler",
    [
        None,
        lambda _event: None,
        decorated(lambda _event: None),
        lambda message, _connection: message.json(),
        lambda _message, connection: connection.execute("SELECT"),
        {"Rare": lambda _event: None},
        {b"Placed": apply},
        {},
    ],
)
def test_handler_with_the_wrong_signature_raises_and_parks_nothing(db, handler):
    with pytest.raises(UsageError, match="the handler"):
        INBOX.process_many(db, map(event, "ab"), handler)
    assert INBOX.process(db, event("a"), apply) == "applied"


def test_type_error_inside_a_decorated_handler_is_an_ordinary_failure(db):
    handler = decorated(lambda _connection, _event, extra: len(extra), 1)

    assert INBOX.process(db, event("a"), handler) == "parked"


@pytest.mark.parametrize(
    "any_db",
    ["psycopg pool", "async psycopg pool", "asyncpg pool", "engine"],
    indirect=True,
)
async def test_pruning_accepts_a_pool(database, any_db):
    await database.execute(
        "INSERT INTO walferry_inbox VALUES"
        " ('billing', 'old', '2000-01-01'), ('billing', 'new', now())"
    )

    assert await result(INBOX.prune(any_db)) == 1


class TestDatabaseRestart:
    @pytest.fixture
    def server(self, private_postgres):
        return private_postgres()

    @pytest.fixture
    async def database(self, server, source_of):
        source = await source_of(server=server)
        await source.execute(f"{create_table()}; {Inbox.create_table()}")
        return source

    @pytest.mark.parametrize(
        "any_db",
        [
            "psycopg pool",
            "async psycopg pool",
            "asyncpg pool",
            "session",
            "async engine",
            "Django",
        ],
        indirect=True,
    )
    async def test_process_waits_for_it(self, server, any_db, caplog, monkeypatch):
        errors = []

        def start_after_three_errors(record):
            if record.name == "walferry.inbox":
                errors.append(record)
                if len(errors) == 3:
                    server.start()

        await result(INBOX.process(any_db, event("a1"), apply))
        await asyncio.to_thread(server.stop)
        assert await result(INBOX.retry_due(any_db, apply)) == 0
        monkeypatch.setattr(caplog.handler, "filters", [start_after_three_errors])

        work = INBOX.process(
            any_db, event("a2"), apply, retry_delay_s=0, transient_timeout_s=30
        )

        assert await result(work) == "applied"
