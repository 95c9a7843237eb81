"""Bills each order once: aio-pika and asyncpg.

The queue is created by ``cdc init --queue billing``.

DATABASE_URL=postgresql://... RABBITMQ=amqp://... python with_aio_pika.py
"""

import asyncio
import os
from typing import Any

import aio_pika
import asyncpg

from walferry import Inbox, Message

inbox = Inbox("billing")


async def bill(connection: Any, event: Message) -> None:
    """Apply an event in the transaction that records its id."""
    order = event.json()
    invoice = "INSERT INTO invoice (order_id, total) VALUES ($1, $2)"
    await connection.execute(invoice, order["id"], order["total"])


async def main() -> None:
    """Acknowledge each message after it is applied or parked."""
    pool = await asyncpg.create_pool(os.environ["DATABASE_URL"])
    connection = await aio_pika.connect_robust(os.environ["RABBITMQ"])
    channel = await connection.channel()
    await channel.set_qos(prefetch_count=1)  # one at a time, in order
    queue = await channel.get_queue("billing")
    # Close the connection after an error: reconnecting would keep the process alive.
    async with connection, queue.iterator() as messages:
        async for message in messages:
            await inbox.process(pool, message, bill)
            # Not message.process(): after an error that drops the message.
            await message.ack()


if __name__ == "__main__":
    asyncio.run(main())
