"""Records a discarded inbox event, and a task with options and typed headers."""

import subprocess
import sys

from cdc.local import LocalPostgres
from tests.released.capture import dump
from tests.servers.postgres import OUTBOX

STORE = r"""
import datetime, sys, uuid, celery, psycopg
from walferry import Inbox, Message, PermanentError
from walferry.__main__ import main
from walferry.celery import tasks_in

def handler(connection, event):
    if event.id == "discarded":
        raise PermanentError("invalid")

dsn, outbox = sys.argv[1:]
with psycopg.connect(dsn, autocommit=True) as db:
    db.execute(Inbox.create_table())
    db.execute(outbox)
    for name in ("applied", "discarded"):
        event = Message(topic="orders", headers=(("id", name.encode()),))
        Inbox("billing").process(db, event, handler)
assert main(["inbox", "discard", "billing", "discarded", "--dsn", dsn]) == 0

# Storing a task does not connect to the broker.
app = celery.Celery(broker="redis://127.0.0.1:1", amqp="walferry.celery:OutboxAMQP")
user, day = uuid.UUID(int=7), datetime.date(2026, 3, 1)
with psycopg.connect(dsn) as db, tasks_in(db):
    app.send_task(
        "shop.send_mail", ["café"], origin="shop",
        tenant={"name": "acme", "owner": user},
        headers={"user": user, "days": [day], "raw": b"a\0b"},
    )
"""


def record(checkout, folder):
    with LocalPostgres("15") as postgres:
        command = [sys.executable, "-P", "-c", STORE, postgres.dsn(), OUTBOX]
        subprocess.check_call(command, env={"PYTHONPATH": checkout}, timeout=120)
        text = dump(postgres.dsn())
    (folder / "discards_and_options.sql").write_text(text, "utf-8")
