"""Records each state of the inbox's table of failures, as a release writes it."""

import subprocess
import sys

from cdc.local import LocalPostgres
from tests.released.capture import dump

STORE = r"""
import sys, psycopg
from walferry import Inbox, Message, PermanentError

def event(name, *, has_id=True):
    headers = [("id", name.encode())] * has_id + [("type", b"Placed"), ("odd", b"\xfe")]
    return Message(topic="orders", key=name[:1].encode(), value=b"\xff" + name.encode(),
                   headers=tuple(headers), ordered_by=f"orders {name[:1]}")

def raising(error):
    def handler(connection, event):
        raise error
    return handler

inbox = Inbox("billing", attempts=2, park_without_id=True)
with psycopg.connect(sys.argv[1], autocommit=True) as db:
    db.execute(Inbox.create_table())
    for name in ("a1", "a2"):  # parked, and waiting behind it
        inbox.process(db, event(name), raising(KeyError("total")), retry_delay_s=0)
    for name in ("b1", "b2"):  # left to an operator, and waiting behind it
        inbox.process(db, event(name), raising(PermanentError("invalid")))
    inbox.failed(db, event("c1"), KeyError("total"))  # awaits its redelivery
    inbox.process(db, event("d1", has_id=False), print)
"""


def record(checkout, folder):
    with LocalPostgres("15") as postgres:
        command = [sys.executable, "-P", "-c", STORE, postgres.dsn()]
        subprocess.check_call(command, env={"PYTHONPATH": checkout}, timeout=120)
        text = dump(postgres.dsn())
    (folder / "inbox.sql").write_text(text, "utf-8")
