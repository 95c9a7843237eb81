"""The examples of the README and the guides work, and print what is shown."""

import asyncio
import os
import re
import subprocess
import sys
from asyncio.subprocess import PIPE
from pathlib import Path

import psycopg
import pytest

from tests.guides import assert_prints, blocks, is_shown
from tests.integration.audit.stage import deliver, insert, rewrite, run_as_printed
from tests.relays.harness import Relay
from tests.relays.terminal import CTRL_C, Terminal
from tests.relays.to_file import FileRelay
from tests.waiting import eventually
from walferry import Inbox
from walferry.outbox import create_table

pytestmark = pytest.mark.postgres

FIRST_EVENT = "docs/getting-started.md"
EMITTING = "docs/emitting.md"
TOPIC = "outbox.event.order"
ORDERS = "CREATE TABLE orders (id int, status text)"
DEFINITION = """
SELECT concat_ws(' ', attname, format_type(atttypid, atttypmod), attnotnull,
                 attidentity, pg_get_expr(adbin, adrelid))
FROM pg_attribute LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
WHERE attrelid = 'outbox'::regclass AND attnum > 0
UNION ALL
SELECT regexp_replace(indexdef, 'INDEX \\S+', '') FROM pg_indexes
WHERE tablename = 'outbox' ORDER BY 1
"""


@pytest.fixture
async def to_kafka(source_of, kafka, topics, topic):
    del topics  # deletes this test's topics afterwards
    overrides = {
        "CDC_NAME": "shop",
        "CDC_KAFKA__BOOTSTRAP_SERVERS": kafka.bootstrap_servers,
        "CDC_KAFKA__CREATE_TOPICS": "true",
        "CDC_KAFKA__STATE_TOPIC": f"{topic}.positions",
        "CDC_OUTBOX__TOPIC": f"{topic}.{{aggregatetype}}",
        "CDC_LOG__FORMAT": "console",
    }
    return Relay(source=await source_of(), overrides=overrides)


@pytest.fixture
async def to_file(source_of, tmp_path):
    relay = FileRelay(source=await source_of(), path=tmp_path / "events")
    await relay.succeeds("init", "--yes")
    return relay


@pytest.mark.kafka
async def test_first_event_is_published_traced_and_consumed(to_kafka, topics, topic):
    relay, source = to_kafka, to_kafka.source
    init, check, run, trace, _ = blocks(FIRST_EVENT, "console")
    (first,) = blocks(FIRST_EVENT, "sql")
    produce, *_ = blocks(EMITTING, "sql")
    _, status, *_ = blocks("docs/production.md", "console")
    await source.execute(ORDERS)

    await assert_prints(relay, init)
    await assert_prints(relay, check)
    async with Terminal("run", settings=relay.settings()) as terminal:
        await terminal.shows("Connected", 60)
        assert is_shown(terminal.text, run.partition("\n")[2] + "...\n"), terminal.text
        await source.execute(first)
        await source.execute(produce)
        records = await topics.read(f"{topic}.order", 2)
        for block in (trace, blocks("docs/audit.md", "console")[0]):
            await assert_prints(relay, block, {f"{topic}.order": TOPIC})
        await eventually(lambda: assert_prints(relay, status), 60)
        terminal.type(CTRL_C)
        assert await terminal.exited() == 0

    (record,) = [one for one in records if one.key == b"42"]
    headers = [f"{name}: {value.decode()}\n" for name, value in record.headers]
    printed = f"topic    {TOPIC}\nkey      42\nvalue    {record.value.decode()}\n"
    printed += "headers  " + "         ".join(headers)
    assert is_shown(printed, *blocks(EMITTING, "text")), printed


@pytest.mark.kafka
async def test_first_event_becomes_one_invoice(to_kafka, topics, topic, tmp_path):
    relay, source = to_kafka, to_kafka.source
    *_, prepare, start = blocks(FIRST_EVENT, "sh")
    (program,) = blocks(FIRST_EVENT, "python")
    query, shown = blocks(FIRST_EVENT, "console")[-1].removeprefix("$ ").split("\n", 1)
    ours = re.sub(r'(?<="group\.id": ")|outbox\.event', topic, program)
    (tmp_path / "billing.py").write_text(ours, "utf-8")
    folders = Path(sys.executable).parent, Path(source.server._path("psql")).parent
    environment = relay.settings(PATH=os.pathsep.join(map(str, folders)))

    async def has_invoice():
        terminal.stdin.write(f"echo $({query})\n".encode())
        return (await terminal.stdout.readline()).decode() == shown

    await relay.succeeds("init", "--yes")
    async with relay.process():
        await source.execute(*blocks(FIRST_EVENT, "sql"))
        await topics.read(f"{topic}.order", 1)
        terminal = await asyncio.create_subprocess_exec(
            "/bin/sh", "-e", stdin=PIPE, stdout=PIPE, cwd=tmp_path, env=environment
        )
        terminal.stdin.write(f"{{ {prepare}{start} }} >&2\n".encode())
        try:
            await eventually(has_invoice, 60)
        finally:
            await terminal.communicate(b"kill $!; wait $!\n")

    assert terminal.returncode == 0


async def test_documented_table_is_the_one_that_walferry_creates(source_of):
    documented, created = await source_of(), await source_of()

    await documented.execute(blocks(EMITTING, "sql")[2])
    await created.execute(create_table())

    assert await documented.fetch(DEFINITION) == await created.fetch(DEFINITION)


async def test_producer_needs_only_insert_and_consumer_detects_a_duplicate(source_of):
    source = await source_of()
    produce, _, table, _ = blocks(EMITTING, "sql")
    _, take = blocks("examples/consumers/README.md", "sql")
    await source.execute(f"{table} {ORDERS}")
    await source.execute(Inbox.create_table())
    await source.execute("GRANT ALL ON orders TO PUBLIC")
    await source.execute("GRANT INSERT ON outbox TO PUBLIC")

    with psycopg.connect(source.dsn, autocommit=True) as connection:
        connection.execute("SET ROLE pg_signal_backend")  # has no table privileges
        connection.execute(produce)
        connection.execute("RESET ROLE")
        event = connection.execute("SELECT 'billing', id::text FROM outbox").fetchone()
        cursor = psycopg.RawCursor(connection)

        assert [cursor.execute(take, event).rowcount for _ in range(2)] == [1, 0]


async def test_readmes_example_is_recovered_after_a_lost_slot(to_file):
    relay, source = to_file, to_file.source
    _, lost, recover = blocks("docs/guarantees.md", "console")
    await relay.run_once(0)
    await source.slot_at_rest()
    await source.drop_slot()

    (example,) = blocks("README.md", "python")
    for _ in range(2):
        await asyncio.to_thread(
            subprocess.run,
            [sys.executable, "-c", example],
            env=relay.settings(),
            check=True,
            timeout=60,
        )

    await assert_prints(relay, lost)
    await assert_prints(relay, recover)
    assert [event["topic"] for event in relay.events()] == [TOPIC, TOPIC]


async def test_audit_finds_a_lost_record_and_its_command_restores_it(to_file):
    _, failed, clean = blocks("docs/audit.md", "console")
    await insert(to_file.source, 3, keys=3)
    await deliver(to_file)
    rewrite(to_file, to_file.events()[1:])

    printed = await assert_prints(to_file, failed)
    await run_as_printed(to_file, re.search(r"cdc replay .*", printed)[0])

    await assert_prints(to_file, clean)


async def test_manual_shows_what_slots_why_prints(private_postgres, source_of):
    source = await source_of("18", server=private_postgres("18"))
    why, *_ = blocks("docs/guarantees.md", "console")
    await source.execute(
        "SELECT pg_create_logical_replication_slot('debezium', 'pgoutput')"
    )
    await source.execute(
        "SELECT pg_logical_emit_message(true, '', repeat('x', 40000000))"
    )

    await assert_prints(Relay(source=source), why)
