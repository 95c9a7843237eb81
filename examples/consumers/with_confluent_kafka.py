"""Bills each order once: confluent-kafka and psycopg[pool].

DATABASE_URL=postgresql://... KAFKA=localhost:9092 python with_confluent_kafka.py
"""

import os
from contextlib import closing

import psycopg
from confluent_kafka import Consumer
from psycopg_pool import ConnectionPool

from walferry import Inbox, Message, hold
from walferry.inbox import confluent_settings

inbox = Inbox("billing")


def bill(connection: psycopg.Connection, event: Message) -> None:
    """Apply an event in the transaction that records its id."""
    order = event.json()
    invoice = "INSERT INTO invoice (order_id, total) VALUES (%s, %s)"
    connection.execute(invoice, [order["id"], order["total"]])


def main() -> None:
    """Consume until SIGTERM or Ctrl-C."""
    settings = {"bootstrap.servers": os.environ["KAFKA"], "group.id": "billing"}
    consumer = Consumer(confluent_settings(settings))  # its defaults lose events
    consumer.subscribe(["outbox.event.order"])
    # Unlike a connection, a pool survives a restart of the database.
    pool = ConnectionPool(
        os.environ["DATABASE_URL"],
        min_size=1,
        reconnect_timeout=10,  # or its pauses between attempts grow to two minutes
        open=False,
    )
    with pool, closing(consumer):  # closing hands over the partitions at once
        handlers = {"OrderPlaced": bill, "OrderShipped": None, "*": hold}
        inbox.run(consumer, pool, handlers)


if __name__ == "__main__":
    main()
