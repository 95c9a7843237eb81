"""Bills each order once: a Django management command, with confluent-kafka.

Save it as yourapp/management/commands/bill.py, and run ``manage.py bill``.
"""

import os
from contextlib import closing
from typing import Any

from confluent_kafka import Consumer
from django.core.management.base import BaseCommand
from django.db import connection

from walferry import Inbox, Message, hold
from walferry.inbox import confluent_settings


def bill(connection: Any, event: Message) -> None:
    """Apply an event. Models can be used too: they share this transaction."""
    invoice = "INSERT INTO invoice (order_id, total) VALUES (%(id)s, %(total)s)"
    with connection.cursor() as cursor:
        cursor.execute(invoice, event.json())


class Command(BaseCommand):  # type: ignore[misc]
    """Consumes until SIGTERM or Ctrl-C."""

    def handle(self, *_args: object, **_options: object) -> None:
        settings = {"bootstrap.servers": os.environ["KAFKA"], "group.id": "billing"}
        with closing(Consumer(confluent_settings(settings))) as consumer:
            consumer.subscribe(["outbox.event.order"])
            handlers = {"OrderPlaced": bill, "OrderShipped": None, "*": hold}
            Inbox("billing").run(consumer, connection, handlers)
