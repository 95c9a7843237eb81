"""Records the public surface of a release, and what it stores, in a folder here.

    python -m tests.released.capture CHECKOUT NAME

The release itself writes everything, on real servers. Never edit a recording.
"""

import asyncio
import json
import os
import re
import subprocess
import sys
import tempfile
from contextlib import ExitStack, chdir
from pathlib import Path

import psycopg
from psycopg.conninfo import make_conninfo

from cdc.local import LocalKafka, LocalPostgres, LocalRabbitmq
from tests.servers.kafka import Topics
from tests.waiting import eventually

HERE = Path(__file__).parent
INSERT = (
    "INSERT INTO outbox (aggregatetype, aggregateid, type, payload)"
    " VALUES (%s, %s, 'Placed', '[\"café\"]')"
)
IS_CONFIRMED = (
    "SELECT confirmed_flush_lsn > %s FROM pg_replication_slots WHERE slot_name = %s"
)
ILLEGAL = "order" * 52  # too long for a topic, and for a routing key
POLLING = {
    "CDC_NAME": "polled",
    "CDC_SOURCE": "polling",
    "CDC_SINK": "jsonl",
    "CDC_JSONL__PATH": "polled.jsonl",
}
CHUNKING = {
    "CDC_NAME": "chunked",
    "CDC_SLOT__NAME": "chunked",
    "CDC_SINK": "kafka",
    "CDC_KAFKA__MAX_REQUEST_BYTES": "16384",
    "CDC_KAFKA__STATE_TOPIC": "chunked.positions",
    "CDC_KAFKA__PARKED_TOPIC": "chunked.parked",
}
LARGE = json.dumps(list(range(4000)))
CUSTOM_SINK = """
import asyncio
class Sink:
    troubles = ()
    async def __aenter__(self): return self
    async def __aexit__(self, *exc): pass
    async def check(self, topics): return []
    async def publish(self, batch): return asyncio.sleep(0)
"""


def python(*arguments, env):
    return subprocess.check_output(
        [sys.executable, *arguments], env=env, text=True, timeout=120
    )


def relay(sink, env, *, parks):
    """Publish one event, park two if the release can, and return its parked list."""
    name = sink.partition(":")[0]
    env = env | {"CDC_SINK": sink, "CDC_NAME": name, "CDC_SLOT__NAME": name}
    env |= {"CDC_ON_REFUSED": "park"} if parks else {}
    queue = ["--queue", "orders"] if sink == "rabbitmq" else []
    python("-m", "cdc.cli", "init", "--yes", *queue, env=env)
    with psycopg.connect(env["CDC_POSTGRES__DSN"]) as database:
        for row in [("order", "1"), *[(ILLEGAL, "2"), ("order", "2")] * parks]:
            database.execute(INSERT, row)
        (lsn,) = database.execute("SELECT pg_current_wal_insert_lsn()").fetchone()
        database.commit()
        with subprocess.Popen([sys.executable, "-m", "cdc.cli", "run"], env=env) as run:
            try:
                asyncio.run(
                    eventually(
                        lambda: database.execute(IS_CONFIRMED, [lsn, name]).fetchone()[
                            0
                        ],
                        120,
                        what="confirmed",
                    )
                )
            finally:
                run.terminate()
    if not parks:
        return []
    # No relay runs, so the request stays in the store.
    python("-m", "cdc.cli", "parked", "retry", "--all", env=env)
    return json.loads(python("-m", "cdc.cli", "parked", "list", "--json", env=env))


async def compacted(servers, prefix="walferry."):
    async with Topics(servers, prefix) as topics:
        return {
            name: {
                one.key.decode(): one.value and one.value.decode()
                for one in await topics.read_to_end(name)
            }
            for name in await topics.names()
        }


def run_until(env, is_done):
    with subprocess.Popen([sys.executable, "-m", "cdc.cli", "run"], env=env) as run:
        try:
            asyncio.run(eventually(is_done, 120, what="the relay has finished"))
        finally:
            run.terminate()


def listed(env, *options):
    command = ("-m", "cdc.cli", "parked", "list", "--json", *options)
    return json.loads(python(*command, env=env))


def polling_relay(env):
    """Let a polling relay publish, skip and discard; then audit incrementally."""
    env = env | POLLING | {"CDC_ON_REFUSED": "skip"}
    python("-m", "cdc.cli", "init", "--yes", env=env)
    with psycopg.connect(env["CDC_POSTGRES__DSN"]) as database:
        for row in [("order", "1"), ("order eu", "2"), ("order us", "3")]:
            database.execute(INSERT, row)
    run_until(env, lambda: len(listed(env, "--skipped")) == 2)
    first = listed(env, "--skipped")[0]["position"]
    python("-m", "cdc.cli", "parked", "discard", "--skipped", first, "--yes", env=env)
    run_until(env, lambda: len(listed(env, "--skipped")) == 1)
    python("-m", "cdc.cli", "audit", "--state", "polled.audit", env=env)
    return {
        "skipped": listed(env, "--skipped"),
        "discarded": first,
        "files": files("polled.*"),
    }


def chunking_relay(env):
    """Park an event that is larger than a Kafka record may be."""
    env = env | CHUNKING | {"CDC_ON_REFUSED": "park"}
    python("-m", "cdc.cli", "init", "--yes", env=env)
    with psycopg.connect(env["CDC_POSTGRES__DSN"]) as database:
        database.execute(INSERT.replace("""'["café"]'""", "%s"), ["order", "4", LARGE])
    run_until(env, lambda: listed(env))
    return {
        "parked": listed(env),
        "topics": asyncio.run(
            compacted(env["CDC_KAFKA__BOOTSTRAP_SERVERS"], "chunked.")
        ),
    }


def files(pattern):
    return {one.name: one.read_text("utf-8") for one in sorted(Path().glob(pattern))}


def dump(dsn):
    text = subprocess.check_output(
        ["pg_dump", "--inserts", "--no-owner", dsn], text=True
    )
    return re.sub(r"(?m)^((--|\\|SET |SELECT pg_catalog.set_config).*)?\n", "", text)


def capture(checkout, folder, stack):
    postgres = stack.enter_context(LocalPostgres("15"))
    kafka = stack.enter_context(LocalKafka())
    stack.enter_context(chdir(stack.enter_context(tempfile.TemporaryDirectory())))
    Path("custom.py").write_text(CUSTOM_SINK)
    env = {
        "PATH": os.environ["PATH"],
        "PYTHONPATH": str(checkout),
        "CDC_POSTGRES__DSN": postgres.dsn(),
        "CDC_JSONL__PATH": "events.jsonl",
        "CDC_KAFKA__BOOTSTRAP_SERVERS": kafka.bootstrap_servers,
        "CDC_KAFKA__CREATE_TOPICS": "true",
    }
    # The first release had no parking, no RabbitMQ and no service library.
    is_complete = (checkout / "walferry").is_dir()
    parked = {sink: relay(sink, env, parks=is_complete) for sink in ("jsonl", "kafka")}
    relay("custom:Sink", env, parks=False)
    stored = {
        "parked": parked,
        "topics": asyncio.run(compacted(kafka.bootstrap_servers)),
    }
    stored["files"] = files("events.*")
    if is_complete:
        env["CDC_RABBITMQ__URL"] = stack.enter_context(LocalRabbitmq()).url
        parked["rabbitmq"] = relay("rabbitmq", env, parks=True)
        stored["stream"] = json.loads(
            python(HERE / "library.py", postgres.dsn(), env=env)
        )
    folder.mkdir(exist_ok=True)
    (folder / "database.sql").write_text(dump(postgres.dsn()), "utf-8")
    if "CDC_SOURCE" in python("-m", "cdc.cli", "config", env=env):
        with psycopg.connect(postgres.dsn(), autocommit=True) as admin:
            admin.execute("CREATE DATABASE polled")
        env["CDC_POSTGRES__DSN"] = make_conninfo(postgres.dsn(), dbname="polled")
        stored["polling"] = polling_relay(env)
        (folder / "polling.sql").write_text(dump(env["CDC_POSTGRES__DSN"]), "utf-8")
        stored["chunked"] = chunking_relay(env)
    (folder / "stored.json").write_text(json.dumps(stored, indent=1) + "\n")
    (folder / "surface.txt").write_text(python(HERE / "surface.py", env=env))


if __name__ == "__main__":
    with ExitStack() as servers:
        capture(Path(sys.argv[1]).resolve(), HERE / sys.argv[2], servers)
