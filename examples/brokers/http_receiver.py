"""Bills each order once: a FastAPI receiver for the HTTP sink.

A 2xx answer is final, so it is given only for known types. After a 503 the relay tries
again, so a new type waits until you deploy its handler or list it as ignored.

DATABASE_URL=postgresql+psycopg://... SIGNING_SECRETS=... uvicorn http_receiver:api
"""

import os

from fastapi import FastAPI, HTTPException, Request
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

from walferry import Inbox
from walferry.webhook import InvalidRequest, read_request

api, inbox = FastAPI(), Inbox("billing")
engine = create_async_engine(os.environ["DATABASE_URL"])
secrets = os.environ["SIGNING_SECRETS"]
IGNORED_TYPES = {"OrderShipped"}


@api.post("/events", status_code=204)
async def receive(request: Request) -> None:
    try:
        message = read_request(request.headers, await request.body(), secrets=secrets)
    except InvalidRequest as exc:
        raise HTTPException(401, str(exc)) from exc
    if message.type in IGNORED_TYPES:
        return
    if message.type != "OrderPlaced":
        raise HTTPException(503, f"no handler for {message.type}")
    async with engine.begin() as connection:
        if await inbox.take(connection, message):
            insert = text("INSERT INTO invoice (total) VALUES (:total)")
            await connection.execute(insert, {"total": message.json()["total"]})
