"""Sends events to RabbitMQ with aio-pika, and prints the elapsed time.

Usage: python -m bench.aio_pika_handler URL EXCHANGE EVENTS
"""

import asyncio
import gc
import json
import sys
import time
from datetime import UTC, datetime

import aio_pika
import uvloop

WINDOW = 2000
PAYLOAD = b"x" * 300
COMMITTED = datetime.fromtimestamp(1_769_860_800, tz=UTC)


def message(number: int) -> aio_pika.Message:
    """Return a numbered message with the same content as walferry's."""
    name = f"{number:036d}"
    return aio_pika.Message(
        PAYLOAD,
        content_type="application/json",
        delivery_mode=aio_pika.DeliveryMode.PERSISTENT,
        message_id=name,
        timestamp=COMMITTED,
        type="placed",
        headers={
            "id": name,
            "type": "placed",
            "cdc.position": name,
            "cdc.key": str(number % 1000),
        },
    )


async def send(url: str, name: str, count: int) -> None:
    """Send all messages, and wait for every confirm."""
    messages = [message(number) for number in range(count)]
    gc.freeze()  # keep the collector from rescanning the prepared messages
    connection = await aio_pika.connect(url)
    async with connection:
        channel = await connection.channel(publisher_confirms=True)
        exchange = await channel.get_exchange(name)
        began, used = time.perf_counter(), time.process_time()
        for start in range(0, count, WINDOW):
            window = enumerate(messages[start : start + WINDOW], start)
            await asyncio.gather(
                *(
                    exchange.publish(one, f"order.{number % 10}")
                    for number, one in window
                )
            )
        took = time.perf_counter() - began, time.process_time() - used
    print(json.dumps(dict(zip(("seconds", "cpu_s"), took, strict=True))))


if __name__ == "__main__":
    uvloop.run(send(sys.argv[1], sys.argv[2], int(sys.argv[3])))
