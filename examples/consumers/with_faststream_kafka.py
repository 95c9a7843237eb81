r"""Bills each order once: FastStream with Kafka, and SQLAlchemy.

DATABASE_URL=postgresql+asyncpg://... KAFKA=localhost:9092 \
    python with_faststream_kafka.py
"""

import asyncio
import os

from faststream import AckPolicy, FastStream
from faststream.kafka import KafkaBroker
from faststream.kafka.annotations import KafkaMessage
from sqlalchemy import text
from sqlalchemy.ext.asyncio import (
    AsyncSession,
    async_sessionmaker,
    create_async_engine,
)

from walferry import Inbox, Message, hold

sessions = async_sessionmaker(create_async_engine(os.environ["DATABASE_URL"]))
inbox = Inbox("billing", park_without_id=True)
broker = KafkaBroker(
    os.environ["KAFKA"],
    metadata_max_age_ms=10_000,  # how soon a new topic is found
)
app = FastStream(broker)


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
    pattern="outbox.event.order$",  # a plain name would create a missing topic
    group_id="billing",
    ack_policy=AckPolicy.NACK_ON_ERROR,  # the default acknowledges before the work
    auto_offset_reset="earliest",  # the default skips earlier events
    isolation_level="read_committed",  # the default reads aborted records too
    decoder=lambda message: message.body,  # lets a malformed payload be parked
)
async def handle(message: KafkaMessage) -> None:
    """Return, and so acknowledge the message, once it is applied or parked."""
    await inbox.process(sessions, message, HANDLERS)


async def main() -> None:
    """Consume until SIGTERM or Ctrl-C."""
    async with asyncio.TaskGroup() as tasks:
        retrying = tasks.create_task(retry())
        await app.run()
        retrying.cancel()


if __name__ == "__main__":
    asyncio.run(main())
