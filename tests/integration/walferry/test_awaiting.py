"""A transaction cannot commit after a call of ``emit()`` that lacks its ``await``."""

import asyncio
from contextlib import suppress

import asyncpg
import psycopg
import pytest
from sqlalchemy import NullPool, text
from sqlalchemy.ext.asyncio import (
    AsyncSession,
    async_scoped_session,
    async_sessionmaker,
    create_async_engine,
)

from tests.services.transactions import opened, uri
from walferry import UsageError, cancel, emit, emit_many

pytestmark = [
    pytest.mark.postgres,
    pytest.mark.filterwarnings("ignore:coroutine .* was never awaited"),
]

EVENT = "order", 1, "Placed", {}
ORDER = "INSERT INTO orders DEFAULT VALUES"
COUNTS = "SELECT ARRAY[(SELECT count(*) FROM orders), count(*)] FROM outbox"


@pytest.fixture(autouse=True)
async def orders(database):
    await database.execute("CREATE TABLE orders (id serial)")


@pytest.fixture
async def engine(database):
    engine = create_async_engine(uri(database.dsn, "postgresql+psycopg"), pool_size=1)
    yield engine
    await engine.dispose()


def refused():
    return pytest.raises(UsageError, match="without await")


@pytest.mark.parametrize(
    "library",
    [
        "psycopg, async",
        "asyncpg",
        "SQLAlchemy async session",
        "SQLAlchemy async connection",
    ],
)
async def test_commit_raises(database, library):
    calls = (emit, *EVENT), (emit_many, [EVENT]), (cancel, "name")
    for call, *arguments in calls:
        with refused():
            async with opened(library, database.dsn) as connection:
                kept = call(connection, *arguments)
                await emit(connection, *EVENT)
                await connection.execute(text(ORDER) if "SQL" in library else ORDER)
                raw = connection
        kept.close()
        if library == "psycopg, async":
            await raw.close()

    assert await database.value(COUNTS) == [0, 0]


@pytest.mark.parametrize("kind", ["session", "scoped", "connection", "wrapping"])
async def test_sqlalchemy_commits_again_after_a_rollback(database, engine, kind):
    factory = async_sessionmaker(engine)
    if kind in {"connection", "wrapping"}:
        owner = await engine.connect()
        await owner.begin()
    else:
        owner = (
            async_scoped_session(factory, asyncio.current_task)
            if kind == "scoped"
            else factory()
        )
    given = AsyncSession(owner) if kind == "wrapping" else owner

    emit(given, *EVENT)
    await owner.execute(text(ORDER))
    await (await owner.begin_nested()).rollback()
    with refused():
        await owner.commit()
    await owner.rollback()
    await owner.execute(text(ORDER))
    emit(given, *EVENT)
    await owner.rollback()
    await owner.execute(text(ORDER))
    await emit(owner, *EVENT)
    await owner.commit()
    await owner.close()

    assert await database.value(COUNTS) == [1, 1]


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
async def test_driver_commits_again_after_a_rollback(database, driver):
    async def use(connection):
        kind = type(connection)
        with refused():
            async with connection.transaction():
                await connection.execute(ORDER)
                async with connection.transaction():
                    emit(connection, *EVENT)
                with suppress(ZeroDivisionError):
                    async with connection.transaction():
                        raise ZeroDivisionError
        await connection.execute("BEGIN")
        await connection.execute(ORDER)
        emit(connection, *EVENT)
        with refused():
            await connection.execute("COMMIT")
        with suppress(ZeroDivisionError):
            async with connection.transaction():
                emit(connection, *EVENT)
                raise ZeroDivisionError
        emit(connection, *EVENT, autocommit=True)  # no transaction misses it
        async with connection.transaction():
            await connection.execute(ORDER)
            await emit(connection, *EVENT)
        assert type(connection) is kind

    if driver == "psycopg":
        async with opened("psycopg, async", database.dsn, begin=False) as connection:
            await use(connection)
    else:
        pool = asyncpg.create_pool(uri(database.dsn), min_size=1, max_size=1)
        async with pool, pool.acquire() as connection:
            await use(connection)

    assert await database.value(COUNTS) == [1, 1]


async def test_call_may_be_awaited_later(database):
    async with await psycopg.AsyncConnection.connect(database.dsn) as connection:
        emit(connection, *EVENT)
        await connection.rollback()
        await asyncio.gather(
            emit(connection, *EVENT),
            emit(connection, *EVENT),
            connection.execute(ORDER),
        )
    engine = create_async_engine(
        uri(database.dsn, "postgresql+asyncpg"), poolclass=NullPool
    )
    async with AsyncSession(engine) as session:
        calls = [emit(session, *EVENT), emit_many(session, [EVENT])]
        async with session.begin():
            for call in calls:
                await call

    assert await database.value(COUNTS) == [1, 4]
