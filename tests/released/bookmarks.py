"""Records the bookmarks, the label and the loss that a release's Kafka consumer stores.

``commit`` is the group's offset and metadata after the events a1 and a2. The databases:

- ``backup`` has a1, and ``current`` has both;
- ``waiting`` is the backup, after the consumer has noticed its loss;
- ``accepted`` is the backup, after an operator has accepted its loss beforehand;
- ``held`` has an event that the group ``shop`` holds, and the group ``other`` ignores.
"""

import asyncio
import json
import subprocess
import sys

import psycopg

from cdc.local import LocalKafka, LocalPostgres
from tests.released.capture import dump, python, write_json
from tests.servers.kafka import Topics
from tests.services.kafka_consumers import TABLES

CONSUME = r"""
import json, sys, threading, time, confluent_kafka, psycopg
from walferry import Inbox, hold

dsn, servers, topic, group, handler, is_done, *names = sys.argv[1:]
kafka, stop = {"bootstrap.servers": servers}, threading.Event()
producer = confluent_kafka.Producer(kafka)
for name in names:
    producer.produce(topic, b"{}", "a", headers=[("id", name), ("type", "Placed")])
assert producer.flush(60) == 0

def apply(connection, event):
    connection.execute("INSERT INTO effect (id) VALUES (%s)", [event.id])

def watch():
    with psycopg.connect(dsn, autocommit=True) as db:
        while not db.execute(is_done).fetchone():
            time.sleep(0.1)
    stop.set()

consumer = confluent_kafka.Consumer(kafka | {
    "group.id": group, "enable.auto.commit": False, "auto.offset.reset": "earliest",
    "enable.auto.offset.store": False,
})
consumer.subscribe([topic])
with psycopg.connect(dsn, autocommit=True) as db:
    db.execute(Inbox.create_table())
    threading.Thread(target=watch, daemon=True).start()
    handlers = {"*": {"apply": apply, "hold": hold, "ignore": None}[handler]}
    Inbox("billing").run(consumer, db, handlers, stop=stop)
[commit] = consumer.committed([confluent_kafka.TopicPartition(topic, 0)], 60)
consumer.close()
print(json.dumps([commit.offset, commit.metadata]))
"""
HAS_ID = "SELECT true FROM walferry_inbox WHERE starts_with(event_id, '{}')"
HAS_NOTE = "SELECT true FROM walferry_inbox_failed WHERE headers::text ~ '{}'"
MAKE_DUE = "UPDATE walferry_inbox_failed SET failed_at = '2000-01-01'"


def play(checkout, postgres, servers):
    def consume(dsn, *arguments):
        command = [sys.executable, "-P", "-c", CONSUME, dsn, servers, *arguments]
        env = {"PYTHONPATH": checkout}
        return json.loads(subprocess.check_output(command, env=env, timeout=120))

    def execute(dsn, sql):
        with psycopg.connect(dsn, autocommit=True) as connection:
            connection.execute(sql)

    def database(name, sql=TABLES):
        execute(postgres.dsn(), f"CREATE DATABASE {name}")
        execute(postgres.dsn(name), sql)
        return postgres.dsn(name)

    dsn, applying = database("billing"), ("orders", "shop", "apply")
    consume(dsn, *applying, HAS_ID.format("a1"), "a1")
    found = {"backup": dump(dsn)}
    found["commit"] = consume(dsn, *applying, HAS_ID.format("a2"), "a2")
    found["current"] = dump(dsn)
    dsn = database("restored", found["backup"])
    consume(dsn, *applying, HAS_ID.format("walferry-loss-"))
    found["waiting"] = dump(dsn)
    dsn = database("accepting", found["backup"])
    accept = "inbox", "rewind", "billing", "--accept-loss", "--dsn", dsn
    python("-P", "-m", "walferry", *accept, env={"PYTHONPATH": checkout})
    found["accepted"] = dump(dsn)
    dsn = database("holding")
    consume(dsn, "refunds", "shop", "hold", HAS_NOTE.format("held by"), "h1")
    execute(dsn, MAKE_DUE)
    consume(dsn, "refunds", "other", "ignore", HAS_NOTE.format("ignored by"))
    return found | {"held": dump(dsn)}


async def on_new_servers(checkout):
    with LocalPostgres("15") as postgres, LocalKafka() as kafka:
        servers = kafka.bootstrap_servers
        async with Topics(servers, "orders") as topics:
            for name in "orders", "refunds":
                await topics.create(name, partitions=1)
            return await asyncio.to_thread(play, checkout, postgres, servers)


def record(checkout, folder):
    write_json(folder / "bookmarks.json", asyncio.run(on_new_servers(checkout)))
