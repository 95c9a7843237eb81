"""Writes an invoice for each order."""

import os

import redis
from django.core.management.base import BaseCommand
from django.db import connection

from shop.models import Invoice
from walferry import Inbox, Message, hold
from walferry.inbox import RedisStream


def write_invoice(_connection: object, event: Message) -> None:
    """Apply an event in the transaction that records its id."""
    Invoice.objects.create(order_id=int(event.key_text), total=event.json()["total"])


class Command(BaseCommand):
    """``manage.py bill``."""

    help = "Write an invoice for each order, until stopped."

    def handle(self, *_args: object, **_options: object) -> None:
        """Run the consumer, which waits for Redis whenever it is down."""
        client = redis.Redis.from_url(os.environ["SHOP_BROKER"], socket_timeout=10)
        orders = RedisStream(client, "outbox.event.order")
        handlers = {"OrderPlaced": write_invoice, "*": hold}
        Inbox("billing").run(orders, connection, handlers)
