"""An event is applied once, however often it is delivered."""

import asyncio
from typing import Any

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from tests.services.transactions import LIBRARIES, opened, result
from tests.waiting import eventually
from walferry import Inbox, NoTransaction
lazy from tests.servers.postgres import Source

pytestmark = pytest.mark.postgres
each_library = pytest.mark.parametrize("library", LIBRARIES)
BILLING = Inbox("billing")
EVENT = {"id": "0197a3a0-0000-7000-8000-000000000001"}


async def take(
    database: Source, library: str, message: Any, inbox: Inbox = BILLING
) -> bool:
    async with opened(library, database.dsn) as connection:
        return bool(await result(inbox.take(connection, message)))


@each_library
async def test_each_consumer_accepts_an_event_once(
    database: Source, library: str
) -> None:
    assert await take(database, library, EVENT)
    assert not await take(database, library, EVENT)
    assert await take(database, library, EVENT, Inbox("shipping"))
    assert await take(database, library, "another, by its id")


@each_library
async def test_event_is_accepted_again_after_a_rollback(
    database: Source, library: str
) -> None:
    async def fail() -> None:
        async with opened(library, database.dsn) as connection:
            assert await result(BILLING.take(connection, EVENT))
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        await fail()
    assert await take(database, library, EVENT)


@each_library
async def test_take_all_returns_new_messages_in_order(
    database: Source, library: str
) -> None:
    await take(database, library, {"id": "c"})
    batch = [{"id": name, "n": number} for number, name in enumerate("dcbdab")]

    async with opened(library, database.dsn) as connection:
        new = await result(BILLING.take_all(connection, batch))
        none = await result(BILLING.take_all(connection, []))

    assert new == [batch[0], batch[2], batch[4]]
    assert none == []


@each_library
async def test_take_requires_a_transaction(database: Source, library: str) -> None:
    async with opened(library, database.dsn, begin=False) as connection:
        with pytest.raises(NoTransaction, match=r"begin one around both$"):
            await result(BILLING.take(connection, EVENT))
    assert await take(database, library, EVENT)


async def is_waiting(database: Source) -> bool:
    return bool(
        await database.value(
            "SELECT count(*) FROM pg_stat_activity"
            " WHERE datname = current_database() AND wait_event_type = 'Lock'"
        )
    )


@pytest.mark.parametrize("commits", [True, False])
async def test_concurrent_take_waits_for_the_first_consumer(
    database: Source, *, commits: bool
) -> None:
    async with await psycopg.AsyncConnection.connect(database.dsn) as first:
        assert await BILLING.take(first, EVENT)
        second = asyncio.create_task(take(database, "asyncpg", EVENT))
        await eventually(lambda: is_waiting(database), what="the second one waits")
        await (first.commit() if commits else first.rollback())

        assert await second is not commits


async def test_concurrent_take_must_retry_under_repeatable_read(
    database: Source,
) -> None:
    async with (
        await psycopg.AsyncConnection.connect(database.dsn) as first,
        await psycopg.AsyncConnection.connect(database.dsn) as second,
    ):
        await second.set_isolation_level(psycopg.IsolationLevel.REPEATABLE_READ)
        await second.execute("SELECT 1")
        assert await BILLING.take(first, EVENT)
        await first.commit()

        with pytest.raises(psycopg.errors.SerializationFailure):
            await BILLING.take(second, EVENT)
        await second.rollback()
        assert not await BILLING.take(second, EVENT)


async def test_overlapping_batches_do_not_deadlock(
    database: Source,
) -> None:
    """Both insert in id order, whatever the order of their messages."""
    ids = [f"{number:05}" for number in range(3000)]
    batches = [ids, ids[::-1]] * 3

    async def take_all(batch: list[str]) -> int:
        async with opened("asyncpg", database.dsn) as connection:
            return len(await BILLING.take_all(connection, batch))

    assert sum(await asyncio.gather(*map(take_all, batches))) == len(ids)


async def test_inbox_works_in_another_schema(
    database: Source,
) -> None:
    await database.execute('CREATE SCHEMA "Billing"')
    await database.execute(Inbox.create_table("Billing"))

    assert await take(database, "asyncpg", EVENT)
    assert await take(database, "asyncpg", EVENT, Inbox("billing", schema="Billing"))


@pytest.mark.parametrize("library", ["psycopg", "psycopg, async", "asyncpg", "Django"])
async def test_inbox_works_in_a_sql_ascii_database(
    database: Source, library: str
) -> None:
    """There psycopg returns text as bytes, so ids would never compare equal."""
    name = f"{database.database}_ascii"
    await database.execute(
        f"CREATE DATABASE {name} ENCODING 'SQL_ASCII' LOCALE 'C' TEMPLATE template0"
    )
    dsn = make_conninfo(database.dsn, dbname=name)
    async with opened("asyncpg", dsn) as connection:
        await connection.execute(Inbox.create_table())

    async def take(message: Any) -> bool:
        async with opened(library, dsn) as connection:
            return bool(await result(BILLING.take(connection, message)))

    assert await take({"id": "ü"})
    assert not await take({"id": "ü"})
    async with opened(library, dsn) as connection:
        await result(Inbox("billing", attempts=1).failed(connection, "a", "no"))
        [parked] = await result(BILLING.parked(connection))
    assert await take(parked)
    await database.execute(f"DROP DATABASE {name} WITH (FORCE)")


async def test_inbox_works_in_a_psycopg_pipeline(database: Source) -> None:
    with psycopg.connect(database.dsn) as connection, connection.pipeline():
        assert BILLING.take(connection, "a")
        assert not BILLING.take(connection, "a")
    async with (
        await psycopg.AsyncConnection.connect(database.dsn) as waiting,
        waiting.pipeline(),
    ):
        assert await BILLING.take(waiting, "b")
