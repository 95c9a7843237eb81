r"""Bills each order once: FastStream with RabbitMQ, and SQLAlchemy.

Two instances keep the order only if the queue has a single active consumer, as from
``cdc init --queue billing``.

DATABASE_URL=postgresql+asyncpg://... RABBITMQ=amqp://... \
    python with_faststream_rabbitmq.py
"""

import asyncio
import os
import sys

from faststream import AckPolicy, FastStream
from faststream.rabbit import Channel, RabbitBroker, RabbitQueue
from faststream.rabbit.annotations import RabbitMessage
from sqlalchemy import text
from sqlalchemy.ext.asyncio import (
    AsyncSession,
    async_sessionmaker,
    create_async_engine,
)

from walferry import Inbox, Message, hold

sessions = async_sessionmaker(create_async_engine(os.environ["DATABASE_URL"]))
inbox = Inbox("billing", park_without_id=True)
broker = RabbitBroker(
    os.environ["RABBITMQ"],
    default_channel=Channel(prefetch_count=1),  # one at a time, in order
)
app = FastStream(broker)
failed = asyncio.Event()


async def bill(session: AsyncSession, event: Message) -> None:
    """Apply an event in the transaction that records its id."""
    order = event.json()
    invoice = text("INSERT INTO invoice (order_id, total) VALUES (:id, :total)")
    await session.execute(invoice, {"id": order["id"], "total": order["total"]})


HANDLERS = {"OrderPlaced": bill, "OrderShipped": None, "*": hold}


async def retry() -> None:
    """Retry parked events, so that an outage needs no operator."""
    while True:
        await inbox.retry_due(sessions, HANDLERS)
        await asyncio.sleep(5)


@broker.subscriber(
    RabbitQueue("billing", declare=False),
    ack_policy=AckPolicy.MANUAL,  # a reject drops a message, and a nack can reorder it
    decoder=lambda message: message.body,  # lets a malformed payload be parked
)
async def handle(message: RabbitMessage) -> None:
    """Acknowledge the message once it is applied or parked, or else exit."""
    try:
        await inbox.process(sessions, message, HANDLERS)
    except Exception:
        failed.set()
        app.exit()
        raise
    await message.ack()


@app.on_shutdown
async def disconnect() -> None:
    """Return the unacknowledged message to the front of the queue.

    FastStream would cancel the subscription first, so that another instance would get a
    later message before that one.
    """
    connection = await broker.connect()  # the existing one
    await connection.close()


async def main() -> None:
    """Consume until SIGTERM or Ctrl-C."""
    async with asyncio.TaskGroup() as tasks:
        retrying = tasks.create_task(retry())
        await app.run()
        retrying.cancel()


if __name__ == "__main__":
    asyncio.run(main())
    sys.exit(1 if failed.is_set() else 0)
