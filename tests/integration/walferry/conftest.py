"""Fixtures for a database with the outbox and inbox tables."""

lazy from collections.abc import Awaitable, Callable

import psycopg
import pytest

from walferry import Inbox
from walferry.outbox import create_table
lazy from cdc.local import LocalPostgres
lazy from tests.servers.postgres import Source


@pytest.fixture
async def database(source_of: Callable[..., Awaitable[Source]]) -> Source:
    """A fresh database with an outbox and an inbox."""
    source = await source_of()
    await source.execute(create_table())
    await source.execute(Inbox.create_table())
    return source


@pytest.fixture
def hasty_server(private_postgres: Callable[..., LocalPostgres]) -> LocalPostgres:
    """A server with asynchronous commit, which loses recent commits when killed."""
    server = private_postgres(
        settings={"synchronous_commit": "off", "wal_writer_delay": "10s"}
    )
    with psycopg.connect(server.dsn()) as connection:
        connection.execute(Inbox.create_table())
        connection.execute("SET LOCAL synchronous_commit = on")
    return server
