"""The commands of docs/moving-from-debezium.md, run while an application writes."""

import asyncio
import itertools
import os
import re
import shutil
import sys
from pathlib import Path

import pytest

from tests.guides import is_shown
from tests.relays.process import RelayProcess
from tests.servers.postgres import connect
from tests.waiting import eventually

pytestmark = [pytest.mark.kafka, pytest.mark.slow]

PAGE = Path(__file__).parents[4] / "docs" / "moving-from-debezium.md"
TABLES = """
CREATE TABLE orders (id int PRIMARY KEY);
CREATE TABLE outbox (id bigserial PRIMARY KEY, aggregatetype text NOT NULL,
                     aggregateid text NOT NULL, type text NOT NULL, payload jsonb)
"""
INSERT = """
WITH placed AS (INSERT INTO orders VALUES (%s))
INSERT INTO outbox (aggregatetype, aggregateid, type, payload)
SELECT 'order', (random() * 30)::int, 'Placed', '{}' FROM generate_series(1, 3)
"""


async def follow(heading, environment):
    """Run the shell block of a section, and compare its output if that is shown."""
    section = PAGE.read_text("utf-8").split(f"\n## {heading}\n")[1].split("\n## ")[0]
    blocks = dict(re.findall(r"(?s)```(\w+)\n(.*?)```", section))
    shell = await asyncio.create_subprocess_exec(
        *("sh", "-exc", blocks["sh"]),
        env=environment,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
    )
    printed = (await asyncio.wait_for(shell.communicate(), 120))[0].decode()
    assert shell.returncode == 0, printed
    assert "text" not in blocks or is_shown(printed, blocks["text"]), printed


async def write(source, done):
    async with await connect(source.dsn) as connection:
        for order in itertools.takewhile(
            lambda _: not done.is_set(), itertools.count()
        ):
            await connection.execute(INSERT, [order])
            await asyncio.sleep(0.005)


async def confirms(source):
    """Wait until the slot's consumer has confirmed everything committed so far."""
    end = await source.value("SELECT pg_current_wal_lsn()::text")
    query = (
        "SELECT confirmed_flush_lsn > %s FROM pg_replication_slots WHERE slot_name = %s"
    )
    await eventually(lambda: source.value(query, end, source.slot), 90)


async def test_takeover_and_rollback_lose_nothing_and_keep_keys_in_order(
    worker, source_of, topics, topic, tmp_path, monkeypatch
):
    source = await source_of("15")
    await source.execute(TABLES)
    await topics.create(topic, partitions=6)
    await worker.start(source, {"transforms.outbox.route.topic.replacement": topic})
    monkeypatch.chdir(tmp_path)
    shutil.copy(worker.properties, tmp_path)
    environment = {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "CONNECTOR": f"{worker.url}/connectors/{source.slot}",
        "CDC_KAFKA__STATE_TOPIC": f"{topic}.positions",
    }

    done = asyncio.Event()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(write(source, done))
        await follow("Import the configuration", environment)
        await follow("Add `txid` and `seq`", environment)
        await confirms(source)
        await follow("Compare the records", environment)
        for name in ({}, {"CDC_NAME": "again"}):
            async with RelayProcess(environment | name) as relay:
                await eventually(lambda: "waiting" in relay.stderr, 60)
                await confirms(source)
                await follow("Take over the slot", environment)
                await relay.streaming(60)
                await confirms(source)
                assert await relay.stop() == 0
            assert "rows_not_in_stream" not in relay.stderr
            await follow("Roll back", environment)
            await confirms(source)
        done.set()
    rows = await source.value("SELECT count(*) FROM outbox")

    async def complete():
        records = await topics.read_to_end(topic)
        assert len({dict(one.headers)["id"] for one in records}) == rows
        return records

    records = await eventually(complete, 60)
    by_key, publishers = {}, []
    for record in records:
        headers = dict(record.headers)
        by_key.setdefault((record.key, record.partition), {})[int(headers["id"])] = None
        if record.partition == records[0].partition:
            publishers.append("cdc.position" in headers)
    assert len(by_key) == await source.value(
        "SELECT count(DISTINCT aggregateid) FROM outbox"
    )
    assert all(list(ids) == sorted(ids) for ids in by_key.values())
    assert [ours for ours, _ in itertools.groupby(publishers)].count(True) == 2
    assert len(records) < 1.5 * rows, "a snapshot has republished the table"
