"""The shop of ``shop.py``, with Redis and transport options that change every key."""

import os

from celery import Celery
from kombu import Exchange, Queue
from kombu.common import Broadcast

from tests.services.shop import OUTBOX, make_app

OPTIONS = {"global_keyprefix": "shop:", "sep": "|", "priority_steps": [0, 2, 7]}


def make_redis_app(broker, options=OPTIONS, amqp=OUTBOX) -> Celery:
    made = make_app(broker, amqp=amqp)
    made.conf.broker_transport_options = options
    made.conf.worker_prefetch_multiplier = 1
    made.conf.task_queues = [
        Queue("celery"),
        Queue("mail", Exchange("notices", "topic"), "mail.*"),
        Broadcast("everyone"),
    ]
    return made


app = make_redis_app(os.environ.get("SHOP_BROKER", "redis://127.0.0.1:1"))
