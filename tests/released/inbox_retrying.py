"""Records the events that ``Inbox.run()`` has acknowledged and will retry."""

import asyncio
import subprocess
import sys

from cdc.local import LocalKafka, LocalPostgres
from tests.released.capture import dump
from tests.servers.kafka import Topics

STORE = r"""
import sys, threading, confluent_kafka, psycopg
from walferry import Inbox, PermanentError
from walferry.__main__ import main

dsn, kafka, stop = sys.argv[1], {"bootstrap.servers": sys.argv[2]}, threading.Event()
producer = confluent_kafka.Producer(kafka)
for name in ("a1", "a2", "b1", "b2", "c1", "d1"):
    headers = [("id", name), ("type", "Placed"), ("odd", b"\xfe"), ("empty", None)]
    producer.produce("orders", b"\xff" + name.encode(), name[0], headers=headers)
assert producer.flush(60) == 0

def handler(connection, event):
    if event.id in ("a1", "b1"):  # retrying, each with another event behind it
        raise KeyError("total")
    if event.id == "c1":  # parked, until an operator asks for the retry below
        raise PermanentError("invalid")
    stop.set()

consumer = confluent_kafka.Consumer(kafka | {
    "group.id": "billing", "enable.auto.commit": False, "auto.offset.reset": "earliest",
    "enable.auto.offset.store": False,
})
consumer.subscribe(["orders"])
with psycopg.connect(dsn, autocommit=True) as db:
    db.execute(Inbox.create_table())
    Inbox("billing", attempts=2).run(consumer, db, handler, retry_delay_s=3600, stop=stop)
consumer.close()
assert main(["inbox", "retry", "billing", "--dsn", dsn]) == 0
"""  # noqa: E501


async def play(checkout, dsn, servers):
    async with Topics(servers, "orders") as topics:
        await topics.create("orders")
        command = [sys.executable, "-P", "-c", STORE, dsn, servers]
        await asyncio.to_thread(
            subprocess.check_call, command, env={"PYTHONPATH": checkout}
        )


def record(checkout, folder):
    with LocalPostgres("15") as postgres, LocalKafka() as kafka:
        asyncio.run(play(checkout, postgres.dsn(), kafka.bootstrap_servers))
        text = dump(postgres.dsn())
    (folder / "inbox_retrying.sql").write_text(text, "utf-8")
