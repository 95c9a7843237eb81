"""The shop's tasks go through the outbox."""

import os

from celery import Celery

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "shop.settings")

app = Celery(
    "shop",
    broker=os.environ.get("SHOP_BROKER", "redis://localhost:6379/0"),
    amqp="walferry.celery:OutboxAMQP",
)
# A task whose worker dies runs again, after the broker's visibility timeout.
app.conf.update(task_acks_late=True, task_reject_on_worker_lost=True)
app.autodiscover_tasks(["shop"])
