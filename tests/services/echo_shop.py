"""A Celery app whose task records everything that its worker knows about it."""

import os
import pickle

from celery import Celery
from kombu import Exchange, Queue


def make_echo_app(broker, backend, prefix, amqp=None):
    """Return the app; ``prefix`` starts the names of its queues and exchanges."""
    made = Celery(
        "shop", broker=broker, backend=backend, amqp=amqp, set_as_current=False
    )
    made.conf.update(
        broker_transport_options={"polling_interval": 0.05, "wait_time_seconds": 1}
        if broker.startswith("sqs")
        else {},
        task_default_queue=prefix,
        task_queues=[
            Queue(prefix),
            Queue(f"{prefix}-mail", Exchange(f"{prefix}-notices", "topic"), "mail.*"),
        ],
    )
    made.task(name="echo", bind=True, shared=False)(echo)
    return made


def close_backend(app):
    """Disconnect from Redis, and keep results from unsubscribing once freed."""
    consumer = app.backend.result_consumer
    consumer.stop()
    consumer.cancel_for = lambda _task_id: None
    app.backend.client.connection_pool.disconnect()


def echo(self, *args, label, **kwargs):
    """Store the request under ``label``, and return the arguments."""
    request = {
        name: value for name, value in vars(self.request).items() if name[0] != "_"
    }
    self.backend.client.hset("requests", label, pickle.dumps(request))
    if kwargs.get("fails"):
        raise KeyError(label)
    return [label, *args]


if "SHOP_BACKEND" in os.environ:
    app = make_echo_app(
        *(os.environ[f"SHOP_{name}"] for name in ("BROKER", "BACKEND", "PREFIX"))
    )
