"""A shop with one Celery task, imported by both its service and its workers.

Workers are configured with ``SHOP_BROKER`` and ``SHOP_DATABASE``.
"""

import os
from typing import Any

import psycopg
from celery import Celery

OUTBOX = "walferry.celery:OutboxAMQP"
DONE = "CREATE TABLE done (sent_by text, number int, task_id text)"


def make_app(broker: str, queue: str = "celery", **options: Any) -> Celery:
    """Return the app with its tasks; ``amqp`` is what a service adds."""
    made = Celery("shop", broker=broker, set_as_current=False, **options)
    made.conf.task_default_queue = queue
    made.conf.broker_connection_retry_on_startup = True
    # A killed worker leaves its task in the queue.
    made.conf.task_acks_late = True
    made.conf.task_reject_on_worker_lost = True
    made.task(name="shop.ship", bind=True)(ship)
    return made


def ship(self: Any, sent_by: str, number: int) -> None:
    """Record that the task ran."""
    with psycopg.connect(os.environ["SHOP_DATABASE"]) as connection:
        connection.execute(
            "INSERT INTO done VALUES (%s, %s, %s)", (sent_by, number, self.request.id)
        )


app = make_app(
    os.environ.get("SHOP_BROKER", ""), amqp="walferry.celery:StrictOutboxAMQP"
)
