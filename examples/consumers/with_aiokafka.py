"""Bills each order once: aiokafka and SQLAlchemy.

DATABASE_URL=postgresql+asyncpg://... KAFKA=localhost:9092 python with_aiokafka.py
"""

import asyncio
import os

from aiokafka import AIOKafkaConsumer
from sqlalchemy import text
from sqlalchemy.ext.asyncio import (
    AsyncSession,
    async_sessionmaker,
    create_async_engine,
)

from walferry import Inbox, Message, hold

sessions = async_sessionmaker(create_async_engine(os.environ["DATABASE_URL"]))
inbox = Inbox("billing")


async def bill(session: AsyncSession, event: Message) -> None:
    """Apply an event in the transaction that records its id."""
    order = event.json()
    invoice = text("INSERT INTO invoice (order_id, total) VALUES (:id, :total)")
    await session.execute(invoice, {"id": order["id"], "total": order["total"]})


async def main() -> None:
    """Consume until SIGTERM or Ctrl-C."""
    consumer = AIOKafkaConsumer(
        "outbox.event.order",
        bootstrap_servers=os.environ["KAFKA"],
        group_id="billing",
        enable_auto_commit=False,  # would commit unprocessed records
        auto_offset_reset="earliest",  # "latest" skips earlier events
        isolation_level="read_committed",  # the default reads aborted records too
    )
    # run() starts the consumer, because start() would fail on a missing topic.
    handlers = {"OrderPlaced": bill, "OrderShipped": None, "*": hold}
    await inbox.run(consumer, sessions, handlers)


if __name__ == "__main__":
    asyncio.run(main())
