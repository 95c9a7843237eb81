"""Sends events to RabbitMQ with walferry's sink, and prints the elapsed time.

Usage: python -m bench.rabbitmq_handler URL EXCHANGE EVENTS
"""

import asyncio
import gc
import json
import sys
import time
from collections import deque
from typing import Final
lazy from collections.abc import Awaitable

import uvloop
from pydantic import SecretStr

from cdc.outbox import Event, batch_of
from cdc.sinks.rabbitmq.settings import RabbitmqSettings
from cdc.sinks.rabbitmq.sink import RabbitmqSink
from cdc.testing import MemoryPositions

BATCH: Final = 500
MOST_BATCHES: Final = 20
PAYLOAD: Final = b"x" * 300


def event(number: int) -> Event:
    name = b"%036d" % number
    return Event(
        event_id=name.decode(),
        topic=f"order.{number % 10}",
        key=b"%d" % (number % 1000),
        value=PAYLOAD,
        headers=[("id", name), ("type", b"placed"), ("cdc.position", name)],
        timestamp_ms=1_769_860_800_000,
        partition_key=None,
        size_bytes=400,
    )


async def send(url: str, exchange: str, count: int) -> None:
    """Send all events, and wait for every confirm."""
    batches = [
        batch_of([event(number) for number in range(start, min(start + BATCH, count))])
        for start in range(0, count, BATCH)
    ]
    gc.freeze()  # keep the collector from rescanning the prepared events
    settings = RabbitmqSettings(url=SecretStr(url), exchange=exchange)
    async with RabbitmqSink(settings, exchange, MemoryPositions()) as sink:
        began, used = time.perf_counter(), time.process_time()
        deliveries: deque[Awaitable[None]] = deque()
        for batch in batches:
            deliveries.append(await sink.publish(batch))
            if len(deliveries) >= MOST_BATCHES:
                await deliveries.popleft()
        await asyncio.gather(*deliveries)
        took = time.perf_counter() - began, time.process_time() - used
    print(json.dumps(dict(zip(("seconds", "cpu_s"), took, strict=True))))


if __name__ == "__main__":
    uvloop.run(send(sys.argv[1], sys.argv[2], int(sys.argv[3])))
