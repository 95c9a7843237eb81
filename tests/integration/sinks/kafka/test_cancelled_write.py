"""A write that is cancelled at any point leaves no error for the event loop to log."""

import asyncio
import gc
from typing import Any

import pytest

from cdc.sinks import StoredPosition
from tests.integration.sinks.kafka.events import options, positions_in
lazy from tests.servers.kafka import Topics

pytestmark = [pytest.mark.kafka]

ROUNDS = 20


async def test_cancelled_position_write_logs_no_error(
    kafka: Any, topics: Topics, topic: str
) -> None:
    """A shutdown can cancel a write that is in progress."""
    error_messages: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(
        lambda _loop, context: error_messages.append(context)
    )
    await topics.create(topic, configs={"cleanup.policy": "compact"})
    settings = options(kafka.bootstrap_servers)
    for number in range(ROUNDS):
        async with positions_in(settings, topic) as store:
            await store.write(StoredPosition("relay", 1, b"{}"))
            writing = asyncio.create_task(
                store.write(StoredPosition("relay", 1, b'{"n":1}'))
            )
            for _ in range(number % 20):
                await asyncio.sleep(0)
            writing.cancel()
            await asyncio.gather(writing, return_exceptions=True)
        del writing
    gc.collect()
    await asyncio.sleep(0)
    assert error_messages == []
