"""Fixtures for a database with the outbox and inbox tables."""

from __future__ import annotations

from typing import TYPE_CHECKING

import psycopg
import pytest

from walferry import Inbox
from walferry.outbox import create_table

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from cdc.local import LocalPostgres
    from tests.servers.postgres import Source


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
