"""Records the position of a relay that has lost its earlier one, and has found rows."""

import json
import os
import tempfile
from contextlib import chdir
from pathlib import Path

import psycopg

from cdc.local import LocalPostgres
from tests.released.capture import INSERT, python, run_until, write_json

EVENTS, POSITION = Path("events.jsonl"), Path("events.jsonl.position")


def publish(env, key):
    """Let a relay publish a new event, and return the event's transaction id."""
    with psycopg.connect(env["CDC_POSTGRES__DSN"]) as database:
        query = f"{INSERT} RETURNING id::text, txid::text::bigint"
        event_id, txid = database.execute(query, ["order", key]).fetchone()
    run_until(env, lambda: EVENTS.exists() and event_id in EVENTS.read_text("utf-8"))
    return txid


def play(checkout, source):
    with (
        LocalPostgres("15") as postgres,
        tempfile.TemporaryDirectory() as folder,
        chdir(folder),
    ):
        env = {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": str(checkout),
            "CDC_NAME": "moved",
            "CDC_SOURCE": source,
            "CDC_POSTGRES__DSN": postgres.dsn(),
            "CDC_SINK": "jsonl",
            "CDC_JSONL__PATH": str(EVENTS),
        }
        python("-m", "cdc.cli", "init", "--yes", env=env)
        inherited = publish(env, "1")
        EVENTS.unlink()
        POSITION.unlink()
        publish(env, "2")
        stored = json.loads(POSITION.read_bytes())["moved"]["position"]
    return {"inherited_txid": inherited, "position": stored}


def record(checkout, folder):
    recording = {source: play(checkout, source) for source in ("slot", "polling")}
    write_json(folder / "inherited_rows.json", recording)
