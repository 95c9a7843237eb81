"""A consumer gets through a switchover, and a restart behind a pooler."""

import asyncio
from functools import partial

import asyncpg
import psycopg
import psycopg2
import pytest

from tests.integration.walferry.test_inbox_process import (
    APPLIED,
    any_db,  # noqa: F401 - a fixture
    event,
    fail,
    raising,
    statements,
)
from tests.integration.walferry.test_inbox_run import shop  # noqa: F401 - a fixture
from tests.servers.pgbouncer import pgbouncer
from tests.services.transactions import result, uri
from tests.waiting import eventually
from walferry import Inbox, UsageError
from walferry.inbox.processing.transient import is_disconnect

# ruff: noqa: F811 - the fixtures
pytestmark = pytest.mark.postgres
INBOX = Inbox("billing", attempts=1)
# Like a demoted primary, this connection refuses writes; a new one accepts them.
DEMOTE = "SET default_transaction_read_only = on"


@pytest.mark.parametrize(
    "any_db",
    [
        *("psycopg pool", "async psycopg pool", "asyncpg pool", "Django"),
        *("engine", "connection", "scoped", "async connection", "async sessionmaker"),
    ],
    indirect=True,
)
async def test_read_only_connection_is_replaced(database, any_db, monkeypatch):
    if isinstance(any_db, asyncpg.Pool):  # it would undo the setting
        monkeypatch.setattr(asyncpg.Connection, "get_reset_query", lambda _: "SELECT")
    process = partial(INBOX.process, any_db, retry_delay_s=0, transient_timeout_s=10)

    for name in "abc":
        await result(process(event(name), statements(any_db, [DEMOTE])))

    assert await database.value(APPLIED) == ["a", "b", "c"]


@pytest.mark.kafka
@pytest.mark.parametrize("shop", ["confluent-kafka"], indirect=True)
async def test_run_ends_if_a_bare_connection_stays_read_only(shop, topics, monkeypatch):
    monkeypatch.setattr("walferry.inbox.loop.read_only._READ_ONLY_S", 0.1)
    await topics.create(shop.topic)
    await shop.send("a1")

    with psycopg.connect(shop.database.dsn, autocommit=True) as connection:
        connection.execute(DEMOTE)
        with pytest.raises(UsageError, match="pool"):
            await asyncio.to_thread(shop.inbox.run, shop.consumer(), connection, fail)


@pytest.mark.parametrize("any_db", ["psycopg", "psycopg2", "asyncpg"], indirect=True)
async def test_pooler_s_error_code_from_a_statement_is_a_failure(any_db):
    handler = statements(any_db, [raising("08P01")])

    assert await result(INBOX.process(any_db, event("a"), handler)) == "parked"


async def test_errors_of_a_pooler_without_a_server_are_lost_connections(
    private_postgres,
):
    server = private_postgres()
    async with pgbouncer(server.dsn()) as dsn:
        first, second = psycopg.connect(dsn), psycopg2.connect(dsn)
        third = await asyncpg.connect(uri(dsn))
        await asyncio.to_thread(server.stop)
        # Another client's attempt makes the pooler refuse everyone for a while.
        other = await asyncpg.connect(uri(dsn))
        waiting = asyncio.create_task(other.execute("SELECT"))
        errors = []

        async def is_refused():
            try:
                connection = await asyncpg.connect(uri(dsn))
                try:
                    await connection.execute("SELECT", timeout=0.2)
                finally:
                    connection.terminate()
            except asyncpg.PostgresError as error:
                errors.append(error)
            except TimeoutError:
                pass
            return errors

        await eventually(is_refused)
        for execute in first.execute, second.cursor().execute, third.execute:
            with pytest.raises(Exception) as raised:  # noqa: PT011 - each has its own
                await result(execute("SELECT"))
            errors.append(raised.value)
        waiting.cancel()
        await asyncio.gather(waiting, return_exceptions=True)
        other.terminate()

    assert [error for error in errors if not is_disconnect(error)] == []
    assert errors[1].sqlstate == "08P01"
