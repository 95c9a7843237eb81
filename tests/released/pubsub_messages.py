"""Records the Pub/Sub messages that a release sends, in the JSON of a push request."""

import json
import os
import tempfile
from contextlib import chdir, contextmanager

import psycopg
from google.pubsub_v1 import PubsubMessage

from cdc.local import LocalPostgres, LocalPubsub
from cdc.local.pubsub import REGION, take_messages, topic_path
from tests.released.capture import TWO_EVENTS, named, run_until, write_json

# Pub/Sub reserves the names that begin with "goog", and limits a value to 1,024 bytes.
THREE_EVENTS = f"""{TWO_EVENTS};
INSERT INTO outbox (id, aggregatetype, aggregateid, type, payload, headers) VALUES
('00000000-0000-4000-8000-000000000003', 'order', '3', 'Placed', '{{}}',
 jsonb_build_object('google', 'a&b', 'long', repeat('é', 600)))
"""


@contextmanager
def subscribed(server, topic):
    """Yield a relay's settings, and a function that returns all messages so far."""
    path, messages = server.subscribe(topic, topic), []
    settings = server.environment | {
        "CDC_SINK": "pubsub",
        "CDC_PUBSUB__TOPIC": topic_path(topic),
        "CDC_PUBSUB__REGION": REGION,
    }
    with server.subscriber() as client:

        def received():
            taken = map(PubsubMessage.to_json, take_messages(client, path))
            messages.extend(map(json.loads, taken))
            return sorted(messages, key=lambda one: one["attributes"]["id"])

        yield settings, received


def record(checkout, folder):
    with (
        LocalPostgres("15") as postgres,
        LocalPubsub() as server,
        subscribed(server, "orders") as (settings, received),
        tempfile.TemporaryDirectory() as empty,
        chdir(empty),
    ):
        env = settings | {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": str(checkout),
            "CDC_POSTGRES__DSN": postgres.dsn(),
        }
        env = named("pubsub", env)
        with psycopg.connect(postgres.dsn()) as database:
            database.execute(THREE_EVENTS)
        run_until(env, lambda: len(received()) == 3)
        write_json(folder / "pubsub.json", received())
