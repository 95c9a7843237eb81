"""Bills each order once, in its key's order: a Redis stream and psycopg.

Create the tables as in docs/inbox.md.

pip install redis 'psycopg[binary,pool]'
DATABASE_URL=postgresql://... REDIS=redis://... python from_redis.py
"""

import os

import redis
from psycopg import Connection
from psycopg_pool import ConnectionPool

from walferry import Inbox, Message, hold
from walferry.inbox import RedisStream


def bill(connection: Connection, event: Message) -> None:
    connection.execute("INSERT INTO invoice VALUES (%(total)s)", event.json())


inbox = Inbox("billing")
handlers = {"OrderPlaced": bill, "OrderShipped": None, "*": hold}
pool = ConnectionPool(os.environ["DATABASE_URL"], reconnect_timeout=10, open=False)
client = redis.Redis.from_url(os.environ["REDIS"], socket_timeout=10)
orders = RedisStream(client, "outbox.event.order")
with pool:
    inbox.run(orders, pool, handlers)
