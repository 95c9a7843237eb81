"""Writes an invoice for each order."""

import os
import time

import redis
from django.core.management.base import BaseCommand
from django.db import connection

import walferry
from shop.models import Invoice

STREAM = "outbox.event.order"
GROUP = "billing"

inbox = walferry.Inbox(GROUP, park_without_id=True)


def write_invoice(_connection: object, event: walferry.Message) -> None:
    """Apply an event in the transaction that records its id."""
    Invoice.objects.create(order_id=int(event.key_text), total=event.json()["total"])


HANDLERS = {"OrderPlaced": write_invoice}


def consume(client: redis.Redis) -> None:
    """Read the entries that were never acknowledged, and then the new ones."""
    try:
        client.xgroup_create(STREAM, GROUP, "0", mkstream=True)
    except redis.ResponseError as error:
        if "BUSYGROUP" not in str(error):
            raise
    start = "0"
    while True:
        reply = client.xreadgroup(GROUP, "main", {STREAM: start}, 100, block=1000)
        entries = reply[0][1] if reply else []
        for entry_id, fields in entries:
            if fields:  # empty if trimmed while pending
                inbox.process(connection, (STREAM, entry_id, fields), HANDLERS)
            client.xack(STREAM, GROUP, entry_id)
        if not entries:
            start = ">"
        inbox.retry_due(connection, HANDLERS)


class Command(BaseCommand):
    """``manage.py bill``."""

    help = "Write an invoice for each order, until stopped."

    def handle(self, *_args: object, **_options: object) -> None:
        """Run the consumer, and wait for Redis whenever it is down."""
        client = redis.Redis.from_url(os.environ["SHOP_BROKER"], socket_timeout=10)
        while True:
            try:
                consume(client)
            except (redis.ConnectionError, redis.TimeoutError) as error:
                self.stderr.write(f"waiting for Redis: {error}")
                time.sleep(1)
