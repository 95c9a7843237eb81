"""The manual's fixture for end-to-end tests works again after a killed run."""

import os
import signal
import subprocess
import sys

import pytest

from tests.guides import blocks

pytestmark = [pytest.mark.postgres, pytest.mark.kafka, pytest.mark.slow]

SUITE = """
import asyncio
import os
import signal

import psycopg
from aiokafka import AIOKafkaConsumer

from walferry import emit


def place(key):
    with psycopg.connect(os.environ["CDC_POSTGRES__DSN"]) as connection:
        emit(connection, "order", key, "OrderPlaced", {})


async def keys_until(last, topic):
    async with asyncio.timeout(90), AIOKafkaConsumer(
        topic,
        bootstrap_servers=os.environ["CDC_KAFKA__BOOTSTRAP_SERVERS"],
        auto_offset_reset="earliest",
        isolation_level="read_committed",
        metadata_max_age_ms=500,
    ) as consumer:
        keys = []
        while last not in keys:
            keys.append((await consumer.getone()).key.decode())
        return keys


def test_an_order_arrives(order_topic):
    run = os.environ["RUN"]
    place(run)
    assert asyncio.run(keys_until(run, order_topic)) == [run]
    if run == "killed":
        place("left over")
        os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.timeout(300)
async def test_next_run_gets_only_its_own_event(database, kafka, tmp_path):
    (fixture,) = (one for one in blocks("docs/testing.md", "python") if "uuid4" in one)
    (tmp_path / "conftest.py").write_text(fixture, "utf-8")
    (tmp_path / "test_shop.py").write_text(SUITE, "utf-8")
    variables = {
        "CDC_POSTGRES__DSN": database.dsn,
        "CDC_KAFKA__BOOTSTRAP_SERVERS": kafka.bootstrap_servers,
        "CDC_KAFKA__TOPIC_PARTITIONS": "1",  # so that a row left over would come first
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }

    for run, code in ("killed", -signal.SIGKILL), ("next", 0):
        done = subprocess.run(  # noqa: ASYNC221 - nothing else runs on the loop
            [sys.executable, "-m", "pytest"],
            cwd=tmp_path,
            env=os.environ | variables | {"RUN": run},
            capture_output=True,
            text=True,
            timeout=140,
            check=False,
        )
        assert done.returncode == code, done.stdout + done.stderr

    slots = "SELECT count(*) FROM pg_replication_slots WHERE database = %s"
    assert await database.value(slots, database.database) == 0
