"""Calls each tenant's webhook, so that one that hangs does not delay the others.

It reads from Redis. For another broker, change only the source. See
docs/external-effects.md.
"""

import os
from urllib.request import Request, urlopen

import redis
from psycopg import Connection
from psycopg_pool import ConnectionPool

from walferry import Inbox, Message
from walferry.inbox import RedisStream


def tenant_of(event: Message) -> str | None:
    """Return the header from ``emit(..., headers={"tenant": "acme"})``."""
    return event.header("tenant")


def notify(connection: Connection, event: Message) -> None:
    """Call the tenant's webhook, with the id by which it recognizes a retry."""
    [(url,)] = connection.execute(
        "SELECT url FROM webhook WHERE tenant = %s", [tenant_of(event)]
    ).fetchall()
    headers = {"Content-Type": "application/json", "Webhook-Id": str(event.id)}
    urlopen(Request(url, event.value, headers), timeout=5).close()


inbox = Inbox("webhooks", key_of=tenant_of)
client = redis.Redis.from_url(os.environ["REDIS"], socket_timeout=10)
orders = RedisStream(client, "outbox.event.order")
pool = ConnectionPool(
    os.environ["DATABASE_URL"], min_size=17, reconnect_timeout=10, open=False
)
with pool:
    inbox.run(orders, pool, notify, concurrency=16)
