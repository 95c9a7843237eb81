"""Records a release's NATS stream, with its relay's position and a consumer's ids.

``nats.tar.gz`` is the server's store, which keeps the times that the position and the
consumer's checkpoint refer to. The consumer has applied only the first event.
"""

import os
import tarfile
import tempfile
from contextlib import chdir

import psycopg

from cdc.local import LocalNats, LocalPostgres
from tests.released.archives import anonymous
from tests.released.capture import TWO_EVENTS, dump, named, position, python, run_until
from tests.servers.nats import api

# NATS would take these names for its own, or could not carry them.
ODD_HEADERS = """
INSERT INTO outbox (id, aggregatetype, aggregateid, type, payload, headers) VALUES
('00000000-0000-4000-8000-000000000003', 'order', '1', 'Placed', '{}',
 '{"Nats-Rollup": "all", "größe": "a\\r\\nb"}')
"""
CONSUME = """
import os, threading, psycopg
from walferry import Inbox
from walferry.inbox import NatsStream

stop = threading.Event()
with psycopg.connect(os.environ["CDC_POSTGRES__DSN"], autocommit=True) as db:
    db.execute(Inbox.create_table())
    source = NatsStream(os.environ["CDC_NATS__URL"])
    Inbox("billing").run(source, db, lambda *_: stop.set(), stop=stop)
"""


def fill(server, dsn, checkout):
    env = {
        "PATH": os.environ["PATH"],
        "PYTHONPATH": str(checkout),
        "CDC_POSTGRES__DSN": dsn,
        "CDC_NATS__URL": server.url,
        "CDC_STATUS_INTERVAL_S": "1",
    }
    env = named("nats", env)
    # Or the events would expire, and the tests with them.
    config = api(server.url, "STREAM.INFO.outbox")["config"] | {"max_age": 0}
    api(server.url, "STREAM.UPDATE.outbox", config)
    with psycopg.connect(dsn, autocommit=True) as database:
        database.execute(f"{TWO_EVENTS}; {ODD_HEADERS}")
        run_until(env, lambda: position(database, "nats").get("anchor"))
    python("-c", CONSUME, env=env)


def record(checkout, folder):
    with (
        LocalPostgres("15") as postgres,
        LocalNats() as nats,
        tempfile.TemporaryDirectory() as empty,
        chdir(empty),
    ):
        fill(nats, postgres.dsn(), checkout)
        nats.stop()
        (folder / "nats.sql").write_text(dump(postgres.dsn()), "utf-8")
        with tarfile.open(folder / "nats.tar.gz", "w:gz") as archive:
            archive.add(nats.store, ".", filter=anonymous)
