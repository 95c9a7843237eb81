"""Bills each order once, in its key's order: NATS JetStream and psycopg.

Create the tables as in docs/inbox.md.

pip install 'nats-py[nkeys]' 'psycopg[binary,pool]'
DATABASE_URL=postgresql://... NATS=nats://... python from_nats.py
"""

import os

from psycopg import Connection
from psycopg_pool import ConnectionPool

from walferry import Inbox, Message, hold
from walferry.inbox import NatsStream


def bill(connection: Connection, event: Message) -> None:
    connection.execute("INSERT INTO invoice VALUES (%(total)s)", event.json())


inbox = Inbox("billing")
handlers = {"OrderPlaced": bill, "OrderShipped": None, "*": hold}
pool = ConnectionPool(os.environ["DATABASE_URL"], reconnect_timeout=10, open=False)
orders = NatsStream(os.environ["NATS"], subject="outbox.event.order")
with pool:
    inbox.run(orders, pool, handlers)
