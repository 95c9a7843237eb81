"""Prints the events of a queue, read by a consumer step of a Celery worker.

Usage: with_celery.py URL QUEUE
"""

import json
import sys
from typing import Any

from celery import Celery, bootsteps
from kombu import Consumer, Queue


class Events(bootsteps.ConsumerStep):
    """A consumer step that runs alongside the worker's tasks."""

    def get_consumers(self, channel: Any) -> list[Consumer]:
        """Return a consumer for the queue, which must already exist."""
        queue = Queue(sys.argv[2], no_declare=True)
        return [Consumer(channel, [queue], callbacks=[self.take])]

    def take(self, body: Any, message: Any) -> None:
        """Print one line for an event."""
        message.ack()
        print(json.dumps([message.properties["message_id"], body]), flush=True)


if __name__ == "__main__":
    app = Celery(broker=sys.argv[1])
    app.conf.worker_redirect_stdouts = False
    app.steps["consumer"].add(Events)
    app.worker_main(["worker", "--pool", "solo", "--loglevel", "WARNING"])
