"""Bills each order once, in its key's order: RabbitMQ and psycopg.

Create the tables as in docs/inbox.md, and the queue as in docs/rabbitmq.md. Up to 500
messages are in memory at once, so 500 events of 1 MB need 530 MiB.

pip install pika 'psycopg[binary,pool]'
DATABASE_URL=postgresql://... RABBITMQ=amqp://... python from_rabbitmq.py
"""

import os

from psycopg import Connection
from psycopg_pool import ConnectionPool

from walferry import Inbox, Message, hold
from walferry.inbox import RabbitQueue


def bill(connection: Connection, event: Message) -> None:
    connection.execute("INSERT INTO invoice VALUES (%(total)s)", event.json())


inbox = Inbox("billing")
handlers = {"OrderPlaced": bill, "OrderShipped": None, "*": hold}
pool = ConnectionPool(os.environ["DATABASE_URL"], reconnect_timeout=10, open=False)
orders = RabbitQueue(os.environ["RABBITMQ"], "orders")
with pool:
    inbox.run(orders, pool, handlers)
