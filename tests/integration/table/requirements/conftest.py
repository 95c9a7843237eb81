"""Fixtures for the tests of the Postgres requirements."""

import uuid
from typing import Any
lazy from collections.abc import AsyncIterator, Awaitable, Callable

import psycopg
import pytest

from tests.integration.table.requirements.stage import MAJORS, PASSWORD, Stage
lazy from tests.servers.postgres import Source


@pytest.fixture(params=MAJORS, ids=[f"pg{major}" for major in MAJORS])
def major(request: pytest.FixtureRequest) -> str:
    """A server version that walferry supports."""
    return str(request.param)


@pytest.fixture
async def stage(major: str, source_of: Callable[..., Awaitable[Source]]) -> Stage:
    """A source with outbox, publication and slot, for pgoutput."""
    source = await source_of(major, "pgoutput")
    await source.create_outbox()
    return Stage(source)


@pytest.fixture
async def bare_stage(major: str, source_of: Callable[..., Awaitable[Source]]) -> Stage:
    """An empty source database, for pgoutput."""
    return Stage(await source_of(major, "pgoutput"))


@pytest.fixture
async def role(
    major: str, postgres_servers: Any
) -> AsyncIterator[Callable[..., Awaitable[str]]]:
    """A factory for roles that last for one test: ``role("REPLICATION")``."""
    made: list[str] = []
    async with await psycopg.AsyncConnection.connect(
        postgres_servers[major].dsn(), autocommit=True
    ) as admin:

        async def make(attributes: str = "") -> str:
            name = f"role_{uuid.uuid4().hex[:12]}"
            await admin.execute(
                f"CREATE ROLE {name} LOGIN PASSWORD '{PASSWORD}' {attributes}".encode()
            )
            made.append(name)
            return name

        yield make
        for name in made:
            await admin.execute(f"DROP ROLE {name}".encode())
