"""Prints the events of a queue, read by pika.

Usage: with_pika.py URL QUEUE
"""

import json
import signal
import sys
from typing import Any

import pika


def take(channel: Any, method: Any, properties: Any, body: bytes) -> None:
    """Print one line for an event."""
    channel.basic_ack(method.delivery_tag)
    print(json.dumps([properties.message_id, json.loads(body)]), flush=True)


if __name__ == "__main__":
    # Close cleanly: a dropped connection can lose acknowledgements that are in flight.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with pika.BlockingConnection(pika.URLParameters(sys.argv[1])) as connection:
        channel = connection.channel()
        channel.basic_consume(sys.argv[2], take)
        channel.start_consuming()
