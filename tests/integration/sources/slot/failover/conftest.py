"""Pairs of a primary and its standby."""

import contextlib
from typing import Any
lazy from collections.abc import AsyncIterator, Awaitable, Callable
lazy from pathlib import Path

import pytest

from tests.servers.standby_pair import StandbyPair


@pytest.fixture
async def pair_of(
    private_postgres: Callable[..., Any], tmp_path: Path
) -> AsyncIterator[Callable[..., Awaitable[StandbyPair]]]:
    """``await pair_of("18")`` returns a primary and its standby after ``cdc init``."""
    async with contextlib.AsyncExitStack() as stack:

        async def make(major: str = "18", plugin: str = "pgoutput") -> StandbyPair:
            server = private_postgres(major)
            pair = StandbyPair(server, tmp_path / "events", plugin)
            return await stack.enter_async_context(pair)

        yield make
