"""Bills each order once: AWS Lambda, with an SQS or SNS trigger.

If the function fails or times out, the whole batch is redelivered, and the inbox treats
what it has already applied as duplicates. Give it a timeout of at least 30 seconds.

Also invoke it every minute from an EventBridge schedule. Otherwise parked events wait
for the queue's next message.
"""

import os
from typing import Any

import psycopg

from walferry import Inbox, Message, hold

# Park after one failure, instead of waiting until the function times out.
inbox = Inbox("billing", attempts=1, park_without_id=True)


def bill(connection: psycopg.Connection, event: Message) -> None:
    connection.execute("INSERT INTO invoice VALUES (%(total)s)", event.json())


handlers = {"OrderPlaced": bill, "OrderShipped": None, "*": hold}


def handler(event: dict[str, Any], _context: object) -> None:
    with psycopg.connect(os.environ["DATABASE_URL"]) as connection:
        for record in event.get("Records", []):
            inbox.process(connection, record, handlers, transient_timeout_s=10)
        inbox.retry_due(connection, handlers)
