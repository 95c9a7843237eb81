"""Ordinary consumers read walferry's events with their default settings."""

import asyncio
import json
import sys
from pathlib import Path
from typing import Any

import pytest

from cdc.outbox import batch_of
from tests.integration.sinks.rabbitmq.events import event, sink_to
lazy from cdc.local import LocalRabbitmq
lazy from tests.servers.rabbitmq import Queues

pytestmark = pytest.mark.rabbitmq

PROGRAMS = Path(__file__).parents[3] / "consumers"
EVENTS = 50


@pytest.mark.parametrize("library", ["pika", "faststream", "celery"])
async def test_each_event_is_read_as_json_and_acknowledged(
    rabbitmq: LocalRabbitmq, queues: Queues, topic: str, library: str
) -> None:
    sink = sink_to(rabbitmq.url, topic)
    await sink.make_queue(topic)
    numbers = range(EVENTS)
    async with sink:
        events = [event(one, value=b'{"number": %d}' % one) for one in numbers]
        await (await sink.publish(batch_of(events)))

    program = str(PROGRAMS / f"with_{library}.py")
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, program, rabbitmq.url, topic), stdout=asyncio.subprocess.PIPE
    )
    try:
        assert process.stdout is not None
        found: list[Any] = []
        async with asyncio.timeout(60):
            while len(found) < EVENTS:
                line = await process.stdout.readline()
                assert line, "it has ended"
                if line.startswith(b"["):  # other lines are its log
                    found.append(json.loads(line))

        # FastStream handles several messages concurrently.
        found.sort(key=lambda one: int(one[0]))
        assert found == [[str(one), {"number": one}] for one in numbers]
    finally:
        process.terminate()
        await process.communicate()
    # Unacknowledged messages would have been requeued.
    assert await queues.read_to_end(topic, 30.0) == []
