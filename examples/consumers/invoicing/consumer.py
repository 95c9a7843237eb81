"""Consumes orders, and emits an event for each invoice in the same transaction.

Its database needs tables.sql, the inbox's tables, and an outbox with its own relay.
"""

import os
from contextlib import closing

from confluent_kafka import Consumer
from psycopg import Connection
from psycopg_pool import ConnectionPool

from walferry import Inbox, Message, emit, hold
from walferry.inbox import confluent_settings


def bill(connection: Connection, event: Message) -> None:
    """Write an invoice, and emit an event with the order's key."""
    order = event.key_text
    [(number,)] = connection.execute(
        "INSERT INTO issued_invoice (order_id, total) VALUES (%s, %s) RETURNING number",
        [order, event.json()["total"]],
    ).fetchall()
    emit(connection, "invoice", order, "InvoiceIssued", {"number": number})


handlers = {
    "OrderPlaced": bill,
    "OrderShipped": None,
    "ItemAdded": None,
    "OrderSnapshot": None,
    "PaymentRequested": None,
    "*": hold,
}
settings = confluent_settings(
    {"bootstrap.servers": os.environ["KAFKA"], "group.id": "invoicing"}
)
pool = ConnectionPool(os.environ["DATABASE_URL"], reconnect_timeout=10, open=False)
with pool, closing(Consumer(settings)) as consumer:
    consumer.subscribe(["outbox.event.order"])
    Inbox("invoicing").run(consumer, pool, handlers)
