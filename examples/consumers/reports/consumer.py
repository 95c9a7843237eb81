"""Keeps each order's total, and accepts the snapshots of reconcile.py.

The shop has the table orders (id text PRIMARY KEY, total int NOT NULL), and emits
ItemAdded whenever it raises a total.
"""

import os
from contextlib import closing

from confluent_kafka import Consumer
from psycopg import Connection
from psycopg_pool import ConnectionPool

from walferry import Inbox, Message, hold
from walferry.inbox import confluent_settings

ADD = """
INSERT INTO order_total VALUES (%s, %s) ON CONFLICT (id)
DO UPDATE SET total = order_total.total + excluded.total
"""


def add_item(connection: Connection, event: Message) -> None:
    """Raise the order's total."""
    connection.execute(ADD, [event.key_text, event.json()["price"]])


def replace(connection: Connection, event: Message) -> None:
    """Replace whatever the projection has for the order."""
    connection.execute("DELETE FROM order_total WHERE id = %s", [event.key_text])
    if order := event.json()["order"]:
        connection.execute(ADD, [event.key_text, order["total"]])


handlers = {
    "ItemAdded": add_item,
    "OrderSnapshot": replace,
    "OrderPlaced": None,
    "OrderShipped": None,
    "PaymentRequested": None,
    "*": hold,
}
settings = confluent_settings(
    {"bootstrap.servers": os.environ["KAFKA"], "group.id": "reports"}
)
pool = ConnectionPool(os.environ["DATABASE_URL"], reconnect_timeout=10, open=False)
with pool, closing(Consumer(settings)) as consumer:
    consumer.subscribe(["outbox.event.order"])
    Inbox("reports").run(consumer, pool, handlers)
