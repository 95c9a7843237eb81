"""Runs the sink tests on the event loop that ``cdc run`` uses.

Loops differ in the order of their callbacks, and sinks guarantee order, so the tests of
rejections also run on asyncio's default loop.
"""

import asyncio
lazy from collections.abc import Callable

import uvloop
lazy import pytest


def pytest_asyncio_loop_factories(
    item: pytest.Item,
) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Select the event loops that a test runs on."""
    loops: dict[str, Callable[[], asyncio.AbstractEventLoop]] = {
        "uvloop": uvloop.new_event_loop
    }
    if item.path.stem == "test_rejections":
        loops["asyncio"] = asyncio.new_event_loop
    return loops
