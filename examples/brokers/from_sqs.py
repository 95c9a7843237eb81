"""Bills each order once, in its key's order: an SQS FIFO queue and psycopg.

Create the tables as in docs/inbox.md, and the queue as in docs/sqs.md. An idle instance
makes one request per second, and a batch has at most ten events.

pip install boto3 'psycopg[binary,pool]'
DATABASE_URL=postgresql://... AWS_DEFAULT_REGION=... python from_sqs.py
"""

import os

import boto3
from psycopg import Connection
from psycopg_pool import ConnectionPool

from walferry import Inbox, Message, hold
from walferry.inbox import SqsQueue


def bill(connection: Connection, event: Message) -> None:
    connection.execute("INSERT INTO invoice VALUES (%(total)s)", event.json())


inbox = Inbox("billing")
handlers = {"OrderPlaced": bill, "OrderShipped": None, "*": hold}
pool = ConnectionPool(os.environ["DATABASE_URL"], reconnect_timeout=10, open=False)
sqs = boto3.client("sqs")
url = sqs.get_queue_url(QueueName="orders.fifo")["QueueUrl"]
with pool:
    inbox.run(SqsQueue(sqs, url), pool, handlers)
