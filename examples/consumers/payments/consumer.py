"""Stores each requested payment, for worker.py to send.

See docs/external-effects.md.
"""

import os
from contextlib import closing

from confluent_kafka import Consumer
from psycopg import Connection
from psycopg_pool import ConnectionPool

from walferry import Inbox, Message, hold
from walferry.inbox import confluent_settings

STORE = """
INSERT INTO payment (key, order_id, cents) VALUES (%s, %s, %s) ON CONFLICT DO NOTHING
"""


def store(connection: Connection, event: Message) -> None:
    """Use the event's id as the idempotency key, because it never changes."""
    connection.execute(STORE, [event.id, event.key_text, event.json()["cents"]])


handlers = {
    "PaymentRequested": store,
    "OrderPlaced": None,
    "OrderShipped": None,
    "ItemAdded": None,
    "OrderSnapshot": None,
    "*": hold,
}
settings = confluent_settings(
    {"bootstrap.servers": os.environ["KAFKA"], "group.id": "payments"}
)
pool = ConnectionPool(os.environ["DATABASE_URL"], reconnect_timeout=10, open=False)
with pool, closing(Consumer(settings)) as consumer:
    consumer.subscribe(["outbox.event.order"])
    Inbox("payments").run(consumer, pool, handlers)
