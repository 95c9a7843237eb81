"""Bills each order once: aio-pika and asyncpg.

Create the queue with ``cdc init --queue billing``.

DATABASE_URL=postgresql://... RABBITMQ=amqp://... python with_aio_pika.py
"""

import asyncio
import os
from typing import Any

import asyncpg

from walferry import Inbox, Message, hold
from walferry.inbox import RabbitQueue

inbox = Inbox("billing")


async def bill(connection: Any, event: Message) -> None:
    """Apply an event in the transaction that records its id."""
    order = event.json()
    invoice = "INSERT INTO invoice (order_id, total) VALUES ($1, $2)"
    await connection.execute(invoice, order["id"], order["total"])


async def main() -> None:
    """Consume until SIGTERM or Ctrl-C."""
    queue = RabbitQueue(os.environ["RABBITMQ"], "billing")
    async with asyncpg.create_pool(os.environ["DATABASE_URL"], min_size=0) as pool:
        handlers = {"OrderPlaced": bill, "OrderShipped": None, "*": hold}
        await inbox.run(queue, pool, handlers)


if __name__ == "__main__":
    asyncio.run(main())
