"""The reference for latency: a service that publishes by itself after each commit.

It loses the event if it crashes in between, which is what an outbox prevents.
"""

import asyncio
import threading
import uuid
from contextlib import contextmanager
from typing import Final
lazy from collections.abc import Callable, Iterator

import uvloop
from aiokafka import AIOKafkaProducer

from bench.events import PAYLOAD_BYTES

_LIMIT_S: Final = 60.0
_FILLER: Final = b"x" * (PAYLOAD_BYTES - 30)
_HEADERS: Final = [("traceparent", b"0" * 55), ("tenant", b"tenant-1")]


class DualWrite:
    """Replaces the relay in a steady load: the writer publishes directly."""

    name: Final = "dual write"


@contextmanager
def sender(servers: str, topic: str) -> Iterator[Callable[[int], object]]:
    """Provide a function that queues event ``n`` for a producer in another thread."""
    loop = uvloop.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()

    async def start() -> AIOKafkaProducer:
        started = AIOKafkaProducer(bootstrap_servers=servers, enable_idempotence=True)
        await started.start()
        return started

    def send(number: int) -> object:
        value = b'{"n": %d, "filler": "%b"}' % (number, _FILLER)
        key = str(uuid.uuid4()).encode()
        sending = producer.send(topic, value, key, headers=_HEADERS)
        return loop.call_soon_threadsafe(loop.create_task, sending)

    producer = asyncio.run_coroutine_threadsafe(start(), loop).result(_LIMIT_S)
    try:
        yield send
    finally:
        for step in (producer.flush, producer.stop):
            asyncio.run_coroutine_threadsafe(step(), loop).result(_LIMIT_S)
