"""Fixtures for staging slot problems and running the ``slots`` command."""

from contextlib import AsyncExitStack
from typing import Any
lazy from collections.abc import AsyncIterator, Awaitable, Callable, Iterator

import pytest

from tests.integration.slots.stage import SEGMENT_MB, SETTINGS, Command, Stage
from tests.servers.postgres_template import TemplatePostgres
lazy from cdc.local import LocalPostgres

TEST_SETTINGS = {"fsync": "off"}
MAJORS = [
    pytest.param(major, marks=[pytest.mark.matrix] if major in "14 16 17 19" else [])
    for major in ("14", "15", "16", "17", "18", "19")
]


@pytest.fixture
async def stage_of(
    private_postgres: Callable[..., Any],
) -> AsyncIterator[Callable[..., Awaitable[Stage]]]:
    """A factory for stages: ``await stage_of("18", max_slot_wal_keep_size="8MB")``."""
    async with AsyncExitStack() as stack:

        async def make(major: str, **settings: str) -> Stage:
            server = private_postgres(
                major, settings=SETTINGS | settings, wal_segment_mb=SEGMENT_MB
            )
            return await stack.enter_async_context(Stage(server))

        yield make


@pytest.fixture(scope="module", params=["15", "18"])
def stage_server(request: pytest.FixtureRequest) -> Iterator[LocalPostgres]:
    """The server for a module's stages: the oldest and newest default version."""
    settings = TEST_SETTINGS | SETTINGS
    with TemplatePostgres(
        request.param, settings=settings, wal_segment_mb=SEGMENT_MB
    ) as running:
        yield running


@pytest.fixture
async def stage(stage_server: LocalPostgres) -> AsyncIterator[Stage]:
    """A clean stage."""
    async with Stage(stage_server) as fresh:
        yield fresh


@pytest.fixture
def slots(capsys: pytest.CaptureFixture[str]) -> Command:
    """Runs the ``slots`` command."""
    return Command(capsys)
