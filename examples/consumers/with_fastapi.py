"""Bills each order once: aiokafka and SQLAlchemy, in a FastAPI lifespan.

DATABASE_URL=postgresql+asyncpg://... KAFKA=localhost:9092 uvicorn with_fastapi:app
"""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from aiokafka import AIOKafkaConsumer
from fastapi import FastAPI, Response
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncConnection, create_async_engine

from walferry import Inbox, Message, hold

engine = create_async_engine(os.environ["DATABASE_URL"])
inbox = Inbox("billing")


async def bill(connection: AsyncConnection, event: Message) -> None:
    invoice = text("INSERT INTO invoice (order_id, total) VALUES (:id, :total)")
    await connection.execute(invoice, event.json())


@asynccontextmanager
async def lifespan(_app: FastAPI) -> AsyncIterator[None]:
    consumer = AIOKafkaConsumer(
        "outbox.event.order",
        bootstrap_servers=os.environ["KAFKA"],
        group_id="billing",
        enable_auto_commit=False,  # would commit unprocessed records
        auto_offset_reset="earliest",  # "latest" skips earlier events
        isolation_level="read_committed",  # the default reads aborted records too
    )
    handlers = {"OrderPlaced": bill, "OrderShipped": None, "*": hold}
    running = inbox.run(consumer, engine, handlers)
    task = asyncio.create_task(running)
    yield
    task.cancel()
    await asyncio.wait([task])


app = FastAPI(lifespan=lifespan)


@app.get("/livez")
async def livez() -> Response:
    return Response(status_code=200 if inbox.status().is_alive else 503)
