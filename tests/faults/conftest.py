"""Fixtures that most fault tests share."""

from typing import Any
lazy from collections.abc import Awaitable, Callable

import pytest

from tests.faults.stage import Stage
lazy from cdc.local import LocalPostgres
lazy from tests.servers.kafka import Topics
lazy from tests.servers.postgres import Source

COMBINATIONS = [("15", "wal2json"), ("15", "pgoutput"), ("18", "pgoutput")]


@pytest.fixture(params=COMBINATIONS, ids="-".join)
async def stage(
    request: pytest.FixtureRequest,
    private_postgres: Callable[..., LocalPostgres],
    source_of: Callable[..., Awaitable[Source]],
    kafka: Any,
    topics: Topics,
    topic: str,
) -> Stage:
    """A Postgres that may be restarted, and the shared Kafka."""
    major, plugin = request.param
    source = await source_of(major, plugin, server=private_postgres(major))
    stage = Stage(
        source=source, kafka=kafka.bootstrap_servers, topics=topics, topic=topic
    )
    await stage.set()
    return stage


@pytest.fixture
async def shared_stage(
    source_of: Callable[..., Awaitable[Source]],
    kafka: Any,
    topics: Topics,
    topic: str,
) -> Stage:
    """A database on the shared Postgres 18, which no test may restart."""
    source = await source_of()
    stage = Stage(
        source=source, kafka=kafka.bootstrap_servers, topics=topics, topic=topic
    )
    await stage.set()
    return stage


@pytest.fixture
async def impatient(shared_stage: Stage) -> Stage:
    """A stage whose server soon drops a frozen relay."""
    await shared_stage.shorten_sender_timeout()
    return shared_stage
